"""Each environment variable in docs/reference/api.md has its effect on the command that reads it."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import threading
from collections.abc import Callable
from functools import partial
from http.server import HTTPServer, SimpleHTTPRequestHandler
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pytest

from kevlar_testing.api_page import first_column
from kevlar_testing.paths import REPOSITORY
from sglang_cpu import threads
from sglang_kevlar.cluster import join_config
from sglang_kevlar.config import cli, keys
from sglang_kevlar.router.launch import ALWAYS
from sglang_kevlar.router.relay.standalone import flags as relay_flags
from sglang_kevlar.runtime.launcher import prepare
from sglang_kevlar.upstream import command

pytestmark = pytest.mark.gate

FAKE_PYTHON = Path(__file__).with_name("programs") / "fake_python.sh"


class Effect(NamedTuple):
    #: A value that no default has. ``{folder}`` stands for the test's folder.
    value: str
    #: Starts what reads the variable, in the test's folder.
    observe: Callable[[Path], Any]
    expected: Any


def of_server(setting: str) -> Callable[[Path], Any]:
    return lambda _: getattr(cli.split_args([])[0], setting)


def of_router(setting: str) -> Callable[[Path], Any]:
    return lambda _: getattr(relay_flags.parse(ALWAYS).kevlar, setting)


def key_of_server_and_router(field: str, _: Path) -> set[str]:
    server, router = prepare._parse(["--model-path", "dummy"]), relay_flags.parse(ALWAYS).http
    return {getattr(server, field), getattr(router, field)}


def frontends_of_a_group(_: Path) -> list[str]:
    """Without a cluster key, a group refuses any address but loopback. Parsing connects to nothing."""
    return join_config.split_args(["--join", "192.0.2.1:31000"])[0].frontends


def module_that_replaces_sglangs(_: Path) -> str:
    started_as = {"argv": ["-m"], "orig_argv": ["python3", "-m", "sglang.launch_server"]}
    with mock.patch.multiple(sys, **started_as), mock.patch("os.execv", side_effect=SystemExit) as execv:
        with pytest.raises(SystemExit):
            command.replace.__wrapped__()
    return execv.call_args.args[1][-1]


def threads_of_a_rank_on_9_cores(_: Path) -> int:
    with (
        mock.patch.object(threads.cgroups, "cores", return_value=9),
        mock.patch("torch.set_num_threads") as set_threads,
    ):
        threads.bind_rank(0, 1)
    return set_threads.call_args.args[0]


def statuses_of_the_health_check(folder: Path) -> list[int]:
    """The exit status of the images' check, for a path that the test's server has and one that it lacks."""
    (check,) = re.findall(r"HEALTHCHECK .*\n +CMD (.*)", (REPOSITORY / "docker/Dockerfile").read_text())
    (folder / "present").touch()
    statuses = []
    with HTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=folder)) as server:
        threading.Thread(target=server.serve_forever, args=[0.01], daemon=True).start()
        for path in ("present", "absent"):
            url = os.environ["SGLANG_KEVLAR_HEALTH_URL"].format(port=server.server_port, path=path)
            variables = {"SGLANG_KEVLAR_HEALTH_URL": url}
            arguments = [sys.executable, "-S", *json.loads(check)[1:]]
            statuses.append(subprocess.run(arguments, env=variables, capture_output=True, timeout=60).returncode)
        server.shutdown()
    return statuses


def in_calls_of_setup(pattern: str, folder: Path) -> list[str]:
    """Runs scripts/setup with a Python that only prints its calls, so that nothing is installed."""
    for name in ("python", "other-python"):
        (folder / name).symlink_to(FAKE_PYTHON)
    harmless = {"KEVLAR_VENV": f"{folder}/venv", "KEVLAR_PYTHON": f"{folder}/python", "KEVLAR_DEVICE": "cpu"}
    variables = {**harmless, **os.environ, "CALLS": f"{folder}/calls"}
    subprocess.run([REPOSITORY / "scripts/setup"], env=variables, check=True, capture_output=True, timeout=60)
    return re.findall(pattern, (folder / "calls").read_text())


EFFECTS = {
    "SGLANG_KEVLAR_DISABLE_SLOW_DETECTION": Effect("1", of_server("detects_slow_groups"), False),
    "SGLANG_KEVLAR_FLEET": Effect("on", of_server("in_fleet"), True),
    "SGLANG_KEVLAR_SIBLINGS": Effect("pods:30000", of_server("siblings"), "pods:30000"),
    "SGLANG_KEVLAR_HOST_LABEL": Effect("ip-10-0-0-1.internal", of_server("host_label"), "ip-10-0-0-1.internal"),
    "SGLANG_KEVLAR_ZONE": Effect("us-east-1a", of_server("zone"), "us-east-1a"),
    "SGLANG_KEVLAR_API_KEY": Effect("secret", partial(key_of_server_and_router, "api_key"), {"secret"}),
    "SGLANG_KEVLAR_ADMIN_API_KEY": Effect("secret", partial(key_of_server_and_router, "admin_api_key"), {"secret"}),
    "SGLANG_KEVLAR_WORKER_API_KEY": Effect("secret", of_router("worker_api_key"), "secret"),
    "SGLANG_KEVLAR_WORKER_ADMIN_API_KEY": Effect("secret", of_router("worker_admin_api_key"), "secret"),
    "SGLANG_KEVLAR_CLUSTER_KEY": Effect(keys.generate(), frontends_of_a_group, ["192.0.2.1:31000"]),
    "SGLANG_KEVLAR_REPLACE": Effect("1", module_that_replaces_sglangs, "sglang_kevlar.launch_server"),
    "SGLANG_KEVLAR_HEALTH_URL": Effect("http://127.0.0.1:{port}/{path}", statuses_of_the_health_check, [0, 1]),
    "SGLANG_CPU_SERVERS": Effect("4", threads_of_a_rank_on_9_cores, 2),
    "KEVLAR_DEVICE": Effect("cuda", partial(in_calls_of_setup, r"--device (\w+)"), ["cuda"]),
    "KEVLAR_VENV": Effect("{folder}/other", partial(in_calls_of_setup, r"-m venv .*/(\w+)"), ["other"]),
    "KEVLAR_PYTHON": Effect("{folder}/other-python", partial(in_calls_of_setup, r"([\w-]+) -m venv"), ["other-python"]),
    "SGLANG_VERSION": Effect("1.0.1", partial(in_calls_of_setup, r"--sglang (\S+)"), ["1.0.1"]),
}


def test_exactly_the_listed_variables_have_an_effect_here() -> None:
    assert set(first_column("Environment variables")) == EFFECTS.keys()


@pytest.mark.parametrize("name", EFFECTS)
def test_variable_has_its_effect(name: str, tmp_path: Path) -> None:
    effect = EFFECTS[name]
    others = {key: value for key, value in os.environ.items() if key not in (*EFFECTS, "OMP_NUM_THREADS")}
    with mock.patch.dict(os.environ, {**others, name: effect.value.replace("{folder}", str(tmp_path))}, clear=True):
        assert effect.observe(tmp_path) == effect.expected
