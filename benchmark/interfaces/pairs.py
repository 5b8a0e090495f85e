"""Starts the sides that a case compares: unmodified SGLang or smg, and SGLang-Kevlar with one replica."""

from __future__ import annotations

import argparse
import json
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from urllib.request import urlopen

from options import ROUTER_PYTHON
from servers import ROOT, Launch, Server, make_model
from sglang_kevlar.verify.launch import START_TIMEOUT

#: The last is SGLang-Kevlar from another checkout, and runs only with ``--before``.
SIDES = ("SGLang", "Kevlar", "before")
CONTEXT_TOKENS, POOL_TOKENS = 131_072, 400_000
COMMON_FLAGS = ("--sleep-on-idle", "--served-model-name", "model")
#: One layer, so that the model hides little of what is done around it.
LAYERS = 1

#: Starts a side on a port, with a log and environment variables. It may leave further processes on the stack.
Start = Callable[[str, int, Path, dict[str, str], ExitStack], Launch]


def server(kind: str, *flags: str) -> Start:
    def start(side: str, port: int, log: Path, variables: dict[str, str], _: ExitStack) -> Launch:
        variables = variables | {"SGLANG_ALLOW_OVERWRITE_LONGER_CONTEXT_LEN": "1"}
        model, is_stock = make_model(kind, LAYERS), side == "SGLang"
        return Server(model, port, log, *COMMON_FLAGS, *flags, groups=1, stock=is_stock, variables=variables)

    return start


def engine(side: str, port: int, log: Path, variables: dict[str, str], _: ExitStack) -> Launch:
    arguments = {"model_path": str(make_model("llama", LAYERS)), "device": "cpu", "dtype": "float32"}
    arguments |= {} if side == "SGLang" else {"worker_groups": 1}
    program = Path(__file__).with_name("engine_program.py")
    command = [sys.executable, str(program), side, str(port), json.dumps(arguments | {"sleep_on_idle": True})]
    return Launch(command, log, variables)


def router(side: str, port: int, log: Path, variables: dict[str, str], stack: ExitStack) -> Launch:
    """Each has a worker that computes nothing, and whose time does not count."""
    worker = [sys.executable, str(ROOT / "benchmark/plain_stand_in.py"), str(port + 3), str(make_model())]
    stack.enter_context(Launch(worker, log.with_suffix(".worker")))
    smg = [str(ROUTER_PYTHON), "-m", "smg.cli", "launch", "--prometheus-port", str(port + 6)]
    ours = [sys.executable, "-m", "sglang_kevlar.launch_router", "--router-mode", "relay"]
    flags = ["--host", "127.0.0.1", "--port", str(port), "--worker-urls", f"http://127.0.0.1:{port + 3}"]
    return Launch([*(smg if side == "SGLang" else ours), *flags], log, variables)


PAIRS: dict[str, Start] = {
    "server": server("llama", "--context-length", str(CONTEXT_TOKENS), "--max-total-tokens", str(POOL_TOKENS)),
    "embedding": server("llama", "--is-embedding"),
    "vision": server("vision"),
    "engine": engine,
    "router": router,
}


def start_pair(name: str, args: argparse.Namespace, folder: Path, stack: ExitStack) -> dict[str, tuple[str, Launch]]:
    """The URL and the processes of each side, once all serve and are idle."""
    sides = {}
    for port, side in enumerate(SIDES if args.before else SIDES[:-1], args.port):
        variables = {"PYTHONPATH": str(args.before / "python")} if side == "before" else {}
        launch = stack.enter_context(PAIRS[name](side, port, folder / f"{name}-{side}", variables, stack))
        sides[side] = f"http://127.0.0.1:{port}", launch
    for url, launch in sides.values():
        _wait_until_ready(f"{url}/{'readiness' if name == 'router' else 'health'}", launch)
    servers = [launch for _, launch in sides.values() if isinstance(launch, Server) and not launch.stock]
    if not args.quick:
        with ThreadPoolExecutor() as threads:
            list(threads.map(Server.wait_for_standby_frontend, servers))
    return sides


def _wait_until_ready(url: str, launch: Launch) -> None:
    deadline = time.monotonic() + START_TIMEOUT
    while launch.process.poll() is None and time.monotonic() < deadline:
        try:
            return urlopen(url, timeout=10).close()
        except OSError:
            time.sleep(0.5)
    raise RuntimeError(f"{url} does not answer; the end of its log:\n{launch.log.read_text()[-3000:]}")
