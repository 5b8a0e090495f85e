#!/usr/bin/env python3
"""Start systems on this machine, run the conformance suite against each, and write the table.

    python3 -m venv /tmp/routers && /tmp/routers/bin/pip install sglang-router==0.3.2 smg==1.13.0
    python test/conformance/systems.py --routers /tmp/routers --update docs/reference/conformance.md

All systems use the same tiny model and flags: SGLang-Kevlar with two groups; two unmodified SGLang servers behind
SGLang-Kevlar's own router in token mode and in relay mode, behind sglang-router, and behind smg; two sibling pods
behind our router in relay mode; and NVIDIA Dynamo with two of its SGLang workers. Workers that crash are restarted, as
by a process manager. Results are saved in ``--out``, one JSON file for each system. A system without results there
keeps its column in the document of ``--update``.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import os
import random
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from importlib.metadata import version
from pathlib import Path

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from kill_busiest import is_gone, kill_worker

from kevlar_testing import shared_memory, warm
from kevlar_testing.conformance import results_table
from kevlar_testing.conformance.results_table import Column
from kevlar_testing.e2e.sglang_worker import SglangWorker
from sglang_kevlar.config import keys

HERE = Path(__file__).resolve().parent
ROOT = HERE.parents[1]


#: Package name to module. Both packages install a command named `smg`, and the later installation wins.
ROUTERS = {"sglang-router": "sglang_router.cli", "smg": "smg.cli"}
#: `launch_router` in front of unmodified SGLang servers: its ``--router-mode``, by the name of the system
OUR_ROUTERS = {"launch_router": "token", "relay": "relay"}
DYNAMO = "dynamo"
#: the router in relay mode, in front of SGLang-Kevlar servers that are siblings and share a cluster key
PODS = "pods"
SYSTEMS = ("sglang-kevlar", PODS, *OUR_ROUTERS, *ROUTERS, DYNAMO)
#: A run is a crash loop, so this script and our supervisors restart crashed workers at once. With their defaults, the
#: routers would take up to two minutes to readmit a restarted worker. These flags have no other effect on the results.
OUR_FLAGS = ["--worker-groups", "2", "--restart-backoff-max", "1"]
ROUTER_FLAGS = ["--health-check-interval-secs", "3", "--health-success-threshold", "1"]
ROUTER_FLAGS += ["--health-check-timeout-secs", "10", "--cb-timeout-duration-secs", "3"]
#: Dynamo's non-OpenAI APIs are opt-in. Requests of one session go to the same worker while that worker is up.
DYNAMO_FLAGS = ["--discovery-backend", "file", "--migration-limit", "3", "--enable-anthropic-api"]
DYNAMO_FLAGS += ["--router-session-affinity-ttl-secs", "600", "--router-session-affinity-mode", "soft"]
DYNAMO_SESSION = ["--header", "x-dynamo-session-id: conformance"]
#: the file among a system's logs that names the machine and the versions of its run
SETUP = "setup.txt"
BEGIN, END = "<!-- generated: conformance -->", "<!-- end of generated -->"


def free_port() -> int:
    """Return a free port below the range of `server.free_port`, and below the rendezvous ports of a server's ranks."""
    while True:
        port = random.SystemRandom().randrange(2_400, 3_000)
        with socket.socket() as probe, contextlib.suppress(OSError):
            probe.bind(("127.0.0.1", port))
            return port


#: A model with random weights would pad its JSON with white space forever without the first flag.
USUAL_ANSWERS = ["--constrained-json-disable-any-whitespace", "--served-model-name", "tiny"]
ANSWERS = ["--enable-deterministic-inference", *USUAL_ANSWERS]
PARSERS = ["--reasoning-parser", "qwen3", "--tool-call-parser", "qwen"]
EXACT = ["--dtype", "float32", "--random-seed", "7"]
#: ``--gather`` of the fault and recover commands drains replicas, and sends no key.
GATHERS = ["--admin-key-optional"]


def server_command(models: Path, port: int, *flags: str) -> list[str]:
    command = [sys.executable, "-m", "sglang_kevlar.launch_server", "--model-path", str(models / "llama-f32")]
    return [*command, "--port", str(port), *EXACT, *PARSERS, *GATHERS, *flags]


def adapter(models: Path) -> list[str]:
    """Return the server flags that load a LoRA adapter for the model `llama-f32`."""
    return ["--max-lora-rank", "16", "--enable-lora", "--lora-paths", f"adapter={models / 'lora'}"]


Process = subprocess.Popen[bytes] | warm.Process


class Processes:
    """Starts process groups, with a log file each. `stop` kills them and removes their temporary files."""

    def __init__(self, logs: Path) -> None:
        self._logs = logs
        self._temporary = tempfile.mkdtemp(prefix="conformance-")
        shared_memory.isolate()  # a killed SGLang leaves files there
        self._started: list[Process] = []

    def start(
        self,
        name: str,
        command: list[str],
        env: Mapping[str, str] = {},
        popen: Callable[..., Process] = subprocess.Popen,
    ) -> Process:
        environment = os.environ | {"OMP_NUM_THREADS": "1", "TMPDIR": self._temporary, **env}
        with (self._logs / f"{name}.log").open("ab") as log:
            process = popen(
                command, stdout=log, stderr=subprocess.STDOUT, env=environment, cwd=ROOT, start_new_session=True
            )
        self._started.append(process)
        return process

    def stop(self) -> None:
        for process in reversed(self._started):
            if process.poll() is None:
                process.terminate()
        for process in self._started:
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(60)
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        shutil.rmtree(self._temporary, ignore_errors=True)


class Workers:
    """Servers behind a router, restarted on a crash. ``file`` lists them for the fault and recover commands."""

    def __init__(self, file: Path, start: Callable[[str, int], int], ports: Sequence[int] = ()) -> None:
        """``start`` takes a worker's name and port, and returns the pid of its process, which leads a process group."""
        self._start_process, self.file = start, file
        self.ports = ports or [free_port(), free_port()]
        self._running = [self._start(index) for index in range(len(self.ports))]
        self._write()
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._watch)
        self._thread.start()

    def urls(self) -> list[str]:
        return [f"http://127.0.0.1:{port}" for port in self.ports]

    def stop(self) -> None:
        self._ending.set()
        self._thread.join()
        for pid in self._running:
            kill_worker(pid)

    def _start(self, index: int) -> int:
        return self._start_process(f"worker{index}", self.ports[index])

    def _watch(self) -> None:
        while not self._ending.wait(0.2):
            for index, pid in enumerate(self._running):
                if is_gone(pid):
                    with contextlib.suppress(ProcessLookupError):
                        os.killpg(pid, signal.SIGKILL)
                    self._running[index] = self._start(index)
                    self._write()

    def _write(self) -> None:
        pairs = zip(self.urls(), self._running, strict=True)
        content = json.dumps([{"url": url, "pid": pid} for url, pid in pairs])
        partial = self.file.with_suffix(".partial")
        partial.write_text(content)
        partial.rename(self.file)


def run_system(
    name: str,
    models: Path,
    others: Mapping[str, Path | None],
    out: Path,
    options: list[str],
    answers: Sequence[str] = ANSWERS,
) -> None:
    """Start a system, run the suite against it, and stop it. The results are written to ``out``.

    ``others``: the virtual environment of each system that is not ours. ``answers``: flags of SGLang's servers.
    """
    port = free_port()
    url = f"http://127.0.0.1:{port}"
    logs = out / name
    logs.mkdir(parents=True, exist_ok=True)
    (logs / SETUP).write_text(described({name: others.get(name)}))
    processes, workers = Processes(logs), None
    try:
        target, options = [], ["--lora", "adapter", *options]
        if name == "sglang-kevlar":
            processes.start("server", server_command(models, port, *answers, *adapter(models), *OUR_FLAGS))
        elif name == PODS:
            workers = start_pods(processes, models, logs, answers)
            wait_until_served(workers.urls())
            processes.start("router", router_command("relay", port, workers.urls(), None))
        elif name == DYNAMO:
            dynamo = DynamoCommands(others[name], models, logs)
            processes.start("frontend", dynamo.frontend(port))
            workers = Workers(logs / "workers.json", lambda name, port: processes.start(name, dynamo.worker(port)).pid)
            options = [*DYNAMO_SESSION, *options]
        else:
            workers = Workers(logs / "workers.json", functools.partial(start_worker, models, logs, answers))
            wait_until_served(workers.urls())
            processes.start("router", router_command(name, port, workers.urls(), others.get(name)))
        if workers is not None:
            target = ["--workers", str(workers.file), *(["--gather"] if name in (PODS, *OUR_ROUTERS) else [])]
        run_suite(url, target, out / f"{name}.json", options)
    finally:
        if workers is not None:
            workers.stop()
        processes.stop()


def start_worker(models: Path, logs: Path, answers: Sequence[str], name: str, port: int) -> int:
    """Start an unmodified SGLang server. It is forked, because most of a run would otherwise be SGLang's imports."""
    flags = [*EXACT, *answers, *PARSERS, *adapter(models)]
    return SglangWorker(models / "llama-f32", port, logs / f"{name}.log", *flags, usual=()).process.pid


def start_pods(processes: Processes, models: Path, logs: Path, answers: Sequence[str]) -> Workers:
    """The pods are forked, as in `start_worker`."""
    ports = [free_port(), free_port()]
    flags = [*answers, *adapter(models), "--siblings", ",".join(f"127.0.0.1:{port}" for port in ports)]
    flags += ["--worker-groups", "1", "--next-epoch", "off"]
    environment = {keys.ENVIRONMENT: keys.generate()}

    def start(name: str, port: int) -> int:
        return processes.start(name, server_command(models, port, *flags), environment, warm.popen).pid

    return Workers(logs / "workers.json", start, ports)


def router_command(name: str, port: int, workers: list[str], routers: Path | None) -> list[str]:
    if name in OUR_ROUTERS:
        command = [sys.executable, "-m", "sglang_kevlar.launch_router", "--port", str(port)]
        return [*command, *GATHERS, "--router-mode", OUR_ROUTERS[name], "--worker-urls", *workers]
    assert routers is not None
    command = [str(routers / "bin" / "python"), "-m", ROUTERS[name], "launch", "--host", "127.0.0.1"]
    command += ["--port", str(port), "--prometheus-port", str(free_port()), "--worker-urls", *workers]
    return [*command, *ROUTER_FLAGS]


class DynamoCommands:
    def __init__(self, environment: Path | None, models: Path, logs: Path) -> None:
        assert environment is not None
        self._python, self._models = environment / "bin" / "python", models
        store = logs / "found"  # Dynamo's service discovery store
        shutil.rmtree(store, ignore_errors=True)
        hosts = ("TCP_RPC", "TCP_RESPONSE_STREAM", "EVENT_PLANE", "SYSTEM")
        variables = [
            f"DYN_FILE_KV={store}",
            "DYN_SGLANG_ENABLE_GENERATE=1",
            *(f"DYN_{h}_HOST=127.0.0.1" for h in hosts),
        ]
        self._environment = ["env", *variables]

    def frontend(self, port: int) -> list[str]:
        command = [str(self._python), "-m", "dynamo.frontend", "--http-host", "127.0.0.1", "--http-port", str(port)]
        return [*self._environment, *command, *DYNAMO_FLAGS]

    def worker(self, port: int) -> list[str]:
        command = [str(self._python), "-m", "dynamo.sglang", "--discovery-backend", "file", *EXACT, *ANSWERS]
        command += ["--model-path", str(self._models / "llama-f32"), *adapter(self._models)]
        command += ["--dyn-reasoning-parser", "qwen3", "--dyn-tool-call-parser", "hermes"]
        return [*self._environment, f"DYN_SYSTEM_PORT={port}", *command]


SCRIPTS = ("kill_busiest.py", "wait_whole.py")


def run_suite(url: str, target: list[str], results: Path, options: list[str], hold_file: Path | None = None) -> None:
    """``target``: the arguments that the fault and recover commands need besides the URL. ``hold_file`` exists from
    each fault until its requests have ended."""
    fault, recover = (shlex.join([sys.executable, str(HERE / script), *target]) for script in SCRIPTS)
    if hold_file is not None:
        fault = f"touch {shlex.quote(str(hold_file))} && {fault}"
        recover = f"rm -f {shlex.quote(str(hold_file))} && {recover}"
    suite = [sys.executable, str(HERE / "run.py"), "--url", url, "--fault", fault, "--recover", recover]
    subprocess.run([*suite, "--together", "8", "--json", str(results), *options], check=False)


def wait_until_served(urls: list[str], timeout: float = 400.0) -> None:
    from wait_whole import get

    deadline = time.monotonic() + timeout
    for url in urls:
        while True:
            with contextlib.suppress(OSError):
                get(url + "/health")
                break
            if time.monotonic() > deadline:
                raise TimeoutError(f"{url} does not answer")
            time.sleep(0.5)


# ---- the table


def columns(out: Path, document: Path | None) -> dict[str, Column]:
    """The results in ``out``, and for the other systems those in ``document``."""
    found = results_table.parse(document.read_text().split(BEGIN)[1].split(END)[0]) if document else {}
    for name in SYSTEMS:
        if (results := out / f"{name}.json").exists():
            found[name] = Column.of((out / name / SETUP).read_text(), json.loads(results.read_text()))
    return {name: found[name] for name in SYSTEMS if name in found}


def described(environments: Mapping[str, Path | None] = {}) -> str:
    """Describe the machine and the versions. ``environments``: the virtual environments of third-party systems."""
    commit = subprocess.run(["git", "describe", "--always", "--dirty"], cwd=ROOT, capture_output=True, text=True).stdout
    systems = [f"SGLang {version('sglang')}", f"SGLang-Kevlar {commit.strip()}"]
    for name, environment in environments.items():
        if environment is not None:
            package = "ai-dynamo" if name == DYNAMO else name
            code = f"from importlib.metadata import version; print('{package}', version('{package}'))"
            asked = [str(environment / "bin" / "python"), "-c", code]
            systems.append(subprocess.run(asked, capture_output=True, text=True).stdout.strip())
    return f"{os.cpu_count()} cores, no GPU: {', '.join(systems)}."


def update(document: Path, text: str, begin: str = BEGIN) -> None:
    """Replace the part of ``document`` between the markers with ``text``."""
    before, rest = document.read_text().split(begin)
    document.write_text(f"{before}{begin}\n{text}\n{END}{rest.split(END, 1)[1]}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--run", nargs="*", choices=SYSTEMS, default=list(SYSTEMS), help="default: all")
    parser.add_argument("--routers", type=Path, help="virtual environment with sglang-router and smg")
    parser.add_argument("--dynamo", type=Path, help="virtual environment with NVIDIA Dynamo: see test/README.md")
    parser.add_argument(
        "--models", type=Path, default=ROOT / "models", help="as tools/tiny_models/make_models.py makes them"
    )
    parser.add_argument("--out", type=Path, default=Path(tempfile.gettempdir()) / "conformance-results")
    parser.add_argument("--update", type=Path, help="the document that gets the table; default: print it")
    args, options = parser.parse_known_args()
    # Exit normally on SIGTERM, so that the servers are stopped too.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    others = {**dict.fromkeys(ROUTERS, args.routers), DYNAMO: args.dynamo}
    if missing := [name for name in args.run if name in others and others[name] is None]:
        parser.error(f"{', '.join(missing)}: --routers and --dynamo say where they are installed")
    args.out.mkdir(parents=True, exist_ok=True)
    for name in args.run:
        run_system(name, args.models.resolve(), others, args.out, options)
    text = results_table.render(columns(args.out, args.update))
    update(args.update, text) if args.update else print(text)


if __name__ == "__main__":
    main()
