"""How `launch_server` turns SGLang's ServerArgs and its own keyword arguments into flags."""

from __future__ import annotations

import io
import json
import os
import subprocess
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import psutil
import pytest

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt import plugins  # noqa: E402
from sglang.srt import server_args as sglang_args  # noqa: E402
from sglang.srt.server_args import ServerArgs, prepare_server_args  # noqa: E402

from sglang_kevlar.config import cli, secret_flags  # noqa: E402
from sglang_kevlar.launch_server import launch_server  # noqa: E402
from sglang_kevlar.runtime.launcher import embedded  # noqa: E402
from sglang_kevlar.runtime.processes.process import spawn  # noqa: E402
from sglang_kevlar.runtime.processes.status import start_launcher  # noqa: E402
from sglang_kevlar.serve_command import launch_flags  # noqa: E402
from sglang_kevlar.upstream.server_args_flags import NoSuchFlagsError, flags_of  # noqa: E402

SECRET_FIELDS = getattr(sglang_args, "SERVER_ARGS_SECRET_FIELD_NAMES", ("api_key", "ssl_keyfile_password"))


@pytest.fixture(autouse=True)
def _no_plugins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plugins, "load_plugins", lambda: None)  # they would change SGLang for other tests, too


@pytest.mark.parametrize(
    "given",
    [
        {},
        {"tp_size": 2, "dtype": "float32", "random_seed": -3, "api_key": "-x", "skip_server_warmup": True},
        {"dllm_fdfo": False, "model_checksum": "", "numa_node": [0, 1], "extra_metric_labels": {"a": "b"}},
        {"cuda_graph_config": {"decode": {"backend": "disabled"}}, "mem_fraction_static": 0.5},
        {"enable_lora": True, "lora_paths": ["/p", "b=/q", {"lora_name": "c", "lora_path": "/r"}]},
    ],
)
def test_flags_reproduce_the_server_args(given: dict[str, object]) -> None:
    server_args = ServerArgs(model_path="some/model", **given)
    made = prepare_server_args(flags_of(server_args))
    for name in ("model_path", "port", *given):
        assert getattr(made, name) == getattr(server_args, name)


def test_dict_of_lora_paths_becomes_a_list() -> None:
    server_args = ServerArgs(model_path="m", lora_paths={"a": "/p"})
    assert prepare_server_args(flags_of(server_args)).lora_paths == [{"lora_name": "a", "lora_path": "/p"}]


@pytest.mark.parametrize("given", [{"stat_loggers": {"a": int}}, {"watchdog_timeout": None}, {"load_format": "none"}])
def test_a_setting_without_a_flag_is_refused_by_name(given: dict[str, object]) -> None:
    with pytest.raises(NoSuchFlagsError, match=next(iter(given)).replace("_", ".")):
        flags_of(ServerArgs(model_path="m", **given))


def test_settings_are_checked_before_anything_starts(monkeypatch: pytest.MonkeyPatch) -> None:
    served = []
    monkeypatch.setattr(embedded, "serve", lambda *arguments: served.append(arguments))
    server_args = ServerArgs(model_path="m", port=31234)
    with pytest.raises(TypeError, match="worker_group"):
        launch_server(server_args, worker_group=2)
    for wrong in ({"worker_groups": -1}, {"worker_groups": "two"}):
        with pytest.raises(ValueError):
            launch_server(server_args, **wrong)
    assert not served
    launch_server(server_args, worker_groups=2, allow_chaos=True, listen=None, worker_urls=[], worker_api_key="-x")
    ((flags, health_url, callback),) = served
    assert flags == ["--worker-groups=2", "--allow-chaos", "--worker-api-key=-x", "--model-path=m", "--port=31234"]
    assert health_url == "http://127.0.0.1:31234/health" and callback is None


def test_the_launcher_gets_the_keys_as_variables_and_not_on_its_command_line(monkeypatch: pytest.MonkeyPatch) -> None:
    keys = ["--api-key=secret=1", "--admin-api-key", "secret2", "--worker-api-key=-secret3"]
    keys += ["--ssl-keyfile-password=secret4", "--watermark-config", '{"key": "secret5"}']
    public = ["--config", "server.yaml", "--worker-groups=-1"]
    launcher, status = start_launcher([*keys, *public])
    try:
        process = psutil.Process(launcher.pid)
        while not (environment := process.environ()):  # the kernel has not finished the exec
            assert launcher.poll() is None
        command_line = process.cmdline()
    finally:
        launcher.kill()
        launcher.wait()
        status.close()
    assert command_line[-3:] == public and "secret" not in " ".join(command_line)
    monkeypatch.setenv(secret_flags.ENVIRONMENT, environment[secret_flags.ENVIRONMENT])
    assert secret_flags.restored(public) == [*public, *keys]  # as flags, which override the file
    assert secret_flags.ENVIRONMENT not in os.environ  # /server_info reports a frontend's variables


@pytest.mark.parametrize("field", sorted(SECRET_FIELDS))
def test_no_flag_that_sglang_calls_secret_is_on_the_command_line_of_a_child(monkeypatch, field: str) -> None:
    """The preparation and the launches of a multi-node replica are started in this way."""
    popen = Mock(side_effect=InterruptedError)
    monkeypatch.setattr(subprocess, "Popen", popen)
    with pytest.raises(InterruptedError):
        spawn("prepare", ["prepare", "--", cli.option(field), "secret", "--port=1"])
    assert popen.call_args.args == (["prepare", "--", "--port=1"],)
    assert json.loads(popen.call_args.kwargs["env"][secret_flags.ENVIRONMENT]) == [cli.option(field), "secret"]


def test_server_that_cannot_start_reports_the_reason(capfd: pytest.CaptureFixture) -> None:
    with pytest.raises(embedded.ServerFailed, match="status 2"):
        embedded.serve(["--worker-groups=-1"], "http://127.0.0.1:1/health", None)
    assert "--worker-groups" in capfd.readouterr().err


def test_a_callback_that_fails_is_called_once(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = iter([ConnectionRefusedError(), io.BytesIO()])

    def answer(*_: object, **__: object) -> io.BytesIO:
        if isinstance(found := next(asked), Exception):
            raise found
        return found

    monkeypatch.setattr(embedded, "open_url", answer)
    monkeypatch.setattr(embedded, "_POLL_INTERVAL_S", 0)
    launcher = SimpleNamespace(poll=lambda: None)
    with pytest.raises(FileNotFoundError, match="no-such-file"):
        embedded._call_when_healthy(launcher, "http://127.0.0.1:1/health", Path("/no-such-file").unlink)


@pytest.mark.parametrize(
    ("given", "flags"),
    [
        (["M", "--tp", "2"], ["--model-path", "M", "--tp", "2"]),
        (["--model-path", "M"], ["--model-path", "M"]),
        (["--model-type", "llm", "M"], ["--model-path", "M"]),
        (["M", "--model-type=auto", "--port", "1"], ["--model-path", "M", "--port", "1"]),
        (["--demo", "--port", "1"], ["--demo", "--port", "1"]),
        (["--help"], ["--help"]),
        ([], []),
    ],
)
def test_serve_accepts_the_arguments_of_sglang_serve(given: list[str], flags: list[str]) -> None:
    assert launch_flags(given) == flags


def test_diffusion_model_type_is_refused(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        launch_flags(["M", "--model-type", "diffusion"])
    assert "sglang serve" in capsys.readouterr().err
