"""At startup, a router probes its workers and adopts their settings."""

from __future__ import annotations

import asyncio
import json
import ssl
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec
import pytest

from kevlar_testing import warm
from kevlar_testing.certificates import certificate
from kevlar_testing.event_loops import run_with_io
from kevlar_testing.fakes.scripted_http import ReceivedRequest, Write, dead_url, head, scripted_http
from kevlar_testing.ports import free_port
from sglang_kevlar.__main__ import main as sglang_kevlar_command
from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.plan import EXIT_CONFIG, KevlarArgs, LaunchPlan, Unparsed
from sglang_kevlar.router.token_mode.startup.preparation import RouterPreparation
from sglang_kevlar.router.workers import probe
from sglang_kevlar.router.workers.http import WorkerHttp
from sglang_kevlar.router.workers.probe import (
    FirstWorkerProbe,
    NotReadyError,
    ServerInfo,
    UnusableWorkerError,
    server_info,
)

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).parent.with_name("programs")

INFO: ServerInfo = {
    "model_path": "org/model",
    "tokenizer_path": "org/model",
    "served_model_name": "m",
    "status": "ready",
    "max_req_input_len": 100,
    "internal_states": [{}],
}


async def ask(url: str, key: str | None = None) -> ServerInfo:
    return await server_info(WorkerHttp(url, key))


def answering(
    body: bytes, status: str = "200 OK", path: str = "/server_info"
) -> Callable[[ReceivedRequest, Write], Any]:
    async def answer(asked: ReceivedRequest, write: Write) -> None:
        if asked.path != path:
            await write(head(0, status="404 Not Found"))
        else:
            await write(head(len(body), status=status) + body)

    return answer


async def nonsense(_: ReceivedRequest, write: Write) -> None:
    await write(b"SSH-2.0-OpenSSH\r\n")


@pytest.mark.parametrize(
    ("answer", "problem", "said"),
    [
        (answering(b"{}", "401 Unauthorized"), UnusableWorkerError, "requires an API key: set --worker-api-key"),
        (answering(b"", path="/other"), UnusableWorkerError, "not an SGLang server"),
        (answering(b"<html>"), UnusableWorkerError, "not an SGLang server"),
        (answering(b'{"model": "m"}'), UnusableWorkerError, "not an SGLang server"),
        (answering(b"", "503 Busy"), NotReadyError, "status 503"),
        (nonsense, UnusableWorkerError, "does not speak HTTP"),
    ],
)
@pytest.mark.io
async def test_failed_worker_probe_reports_the_cause(answer: Any, problem: type[Exception], said: str) -> None:
    async with scripted_http(answer) as server:
        with pytest.raises(problem, match=said):
            await ask(server.url)


@pytest.mark.io
async def test_probe_falls_back_to_get_server_info_and_sends_the_api_key() -> None:
    async with scripted_http(answering(json.dumps(INFO).encode(), path="/get_server_info")) as server:
        assert await ask(server.url, "k") == INFO
        assert [asked.headers["authorization"] for asked in server.asked] == ["Bearer k"] * 2


@pytest.mark.io
async def test_a_router_in_token_mode_takes_no_settings_from_a_worker_of_another_model_id(monkeypatch) -> None:
    monkeypatch.setattr(probe, "write_log", lambda: None)  # write_log would change the logging of this process
    async with scripted_http(answering(json.dumps(INFO).encode())) as server:
        preparation = RouterPreparation()
        kevlar = KevlarArgs(worker_groups=0, worker_urls=(server.url,), model_id="other")
        preparation.check_flags(kevlar, mock.Mock(argv=[]))
        with pytest.raises(LaunchRefusedError, match="serves m, but --model-id is other"):
            await asyncio.to_thread(preparation.choose_argv, [], mock.Mock())


@pytest.mark.io
async def test_https_url_of_a_worker_without_tls_suggests_http() -> None:
    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.read(100)
        writer.write(b"HTTP/1.1 400 Bad Request\r\n\r\n")
        writer.close()

    server = await asyncio.start_server(refuse, "127.0.0.1", 0)
    with pytest.raises(UnusableWorkerError, match="use http://"):
        await ask(f"https://127.0.0.1:{server.sockets[0].getsockname()[1]}")
    server.close()


@pytest.mark.io
async def test_probe_of_a_tls_worker_suggests_https_or_ca_cert_paths(tmp_path: Path) -> None:
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(*certificate(tmp_path))
    server = await asyncio.start_server(lambda *_: None, "127.0.0.1", 0, ssl=context)
    at = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
    with pytest.raises(UnusableWorkerError, match="use https://"):
        await ask(f"http://{at}")
    with pytest.raises(UnusableWorkerError, match="--ca-cert-paths"):
        await ask(f"https://{at}")
    server.close()


@pytest.mark.io
async def test_refused_connection_counts_as_not_ready() -> None:
    with pytest.raises(NotReadyError, match="refused"):
        await ask(dead_url())


def test_probe_waits_for_the_first_worker_and_logs_the_wait(caplog: pytest.LogCaptureFixture) -> None:
    tries = {"a": 0, "b": 0}

    async def later(http: WorkerHttp) -> ServerInfo:
        tries[http.url] += 1
        if http.url == "b" or tries["a"] < 3:
            raise NotReadyError("is not there")
        return INFO

    with caplog.at_level("INFO"):
        assert FirstWorkerProbe(["a", "b"], None, later).wait() == {"a": INFO}
    assert (
        "Waiting for a worker of --worker-urls" in caplog.text and "Worker not ready yet: b is not there" in caplog.text
    )


def test_probe_fails_without_waiting_if_all_workers_are_unusable() -> None:
    async def never(_: WorkerHttp) -> ServerInfo:
        raise UnusableWorkerError("is something else")

    with pytest.raises(UnusableWorkerError, match="a is something else; b is something else"):
        FirstWorkerProbe(["a", "b"], None, never).wait()


# ---- flags


def test_router_help_lists_worker_urls(capsys: pytest.CaptureFixture[str]) -> None:
    assert sglang_kevlar_command(["router", "--help"]) == 0
    assert "--worker-urls URL" in capsys.readouterr().out


def chosen(info: ServerInfo, *argv: str) -> Any:
    from sglang_cpu import torchvision_shim

    torchvision_shim.install()
    from sglang.srt.server_args import ServerArgs

    from sglang_kevlar.router.token_mode.startup.worker_flags import choose

    return choose(info, argv, ServerArgs)


def test_frontend_adopts_the_parsing_and_output_settings_of_the_worker() -> None:
    info = {**INFO, "reasoning_parser": "qwen3", "context_length": 4096, "incremental_streaming_output": True}
    info |= {"tp_size": 8, "trust_remote_code": True, "quantization": "fp8", "api_key": "secret"}
    found = chosen(info, "--port", "1", "--served-model-name", "mine")
    assert not any((found.unread.all, found.unread.chat, found.unread.tools))
    overrides = next(flag for flag in found.argv if flag.startswith("--json-model-override-args="))
    assert json.loads(overrides.partition("=")[2]) == {"quantization_config": None}  # the router runs no model
    assert {*found.argv} - {overrides} == {
        *("--model-path=org/model", "--context-length=4096", "--incremental-streaming-output"),
        *("--reasoning-parser=qwen3", "--port", "1", "--served-model-name", "mine"),
    }


def test_model_directory_on_another_host_requires_a_local_tokenizer_path(tmp_path: Path) -> None:
    info = {**INFO, "model_path": "/far/model", "tokenizer_path": "/far/model"}
    assert "--tokenizer-path" in chosen(info).unread.all
    found = chosen(info, "--tokenizer-path", str(tmp_path))
    assert not found.unread.all and f"--model-path={tmp_path}" in found.argv
    here = {**info, "model_path": str(tmp_path), "tokenizer_path": str(tmp_path)}
    assert chosen(here).argv[0] == f"--model-path={tmp_path}"


def test_chat_template_and_parsers_unknown_to_the_local_sglang_are_reported() -> None:
    info = {**INFO, "chat_template": "/far/new.jinja", "tool_call_parser": "brand-new"}
    unread = chosen(info).unread
    assert "--chat-template" in unread.chat and "brand-new" in unread.tools and not unread.all
    assert "brand-new" in chosen({**INFO, "reasoning_parser": "brand-new"}).unread.chat
    mine = chosen(info, "--chat-template", "mine.jinja", "--tool-call-parser=qwen").unread
    assert not mine.chat and not mine.tools


def test_all_requests_are_relayed_to_a_worker_with_skip_tokenizer_init() -> None:
    found = chosen({**INFO, "skip_tokenizer_init": True})
    assert "--skip-tokenizer-init" in found.unread.all and "--skip-tokenizer-init" not in found.argv


def test_workers_with_different_parsers_warn_and_with_different_models_fail() -> None:
    from sglang_kevlar.router.token_mode.startup.worker_flags import differences

    other = {**INFO, "model_path": "/models/model", "tool_call_parser": "qwen"}
    (warning,) = differences({"http://a": INFO, "http://b": other})
    assert "--tool-call-parser" in warning and "http://b" in warning
    with pytest.raises(UnusableWorkerError, match="http://a serves org/model, and http://b serves x"):
        differences({"http://a": INFO, "http://b": {**INFO, "model_path": "x", "served_model_name": "x"}})


# ---- the plan

PREPARE = PROGRAMS / "run_prepare.py"


def prepared(directory: Path, answer: Any, *flags: str) -> tuple[int | None, str, LaunchPlan | None]:
    """The exit status, log and plan of a router whose worker responds with ``answer``."""

    async def main() -> tuple[int | None, str]:
        async with scripted_http(answer) as server:
            kevlar = msgspec.json.encode(KevlarArgs(worker_groups=0, worker_urls=(server.url,))).decode()
            own = ["--run-dir", str(directory), "--launch-id", "t", "--kevlar", kevlar]
            argv = [*own, "--", "--device", "cpu", "--port", str(free_port()), *flags]
            done = await asyncio.to_thread(warm.program, PREPARE, *argv)
            return done.returncode, done.stderr

    status, log = run_with_io(main())
    plan = directory / "plan.json"
    return status, log, msgspec.json.decode(plan.read_bytes(), type=LaunchPlan) if plan.exists() else None


def test_router_reads_the_model_files_of_its_workers(models: Path, tmp_path: Path) -> None:
    path = str(models / "llama-f32")
    info = {**INFO, "model_path": path, "tokenizer_path": path}
    status, log, plan = prepared(tmp_path, answering(json.dumps(info).encode()))
    assert status == 0 and plan is not None, log
    assert plan.unread == Unparsed()
    assert plan.init_info == {"status": "ready", "max_req_input_len": 100, "max_req_len": 106}


def test_router_relays_all_requests_if_it_cannot_read_the_model(tmp_path: Path) -> None:
    model = tmp_path / "model"
    model.mkdir()
    (model / "config.json").write_text('{"model_type": "brand_new", "architectures": ["BrandNew"]}')
    info = {**INFO, "model_path": str(model), "tokenizer_path": str(model)}
    status, log, plan = prepared(tmp_path, answering(json.dumps(info).encode()))
    assert status == 0 and plan is not None, log
    assert "brand_new" in plan.unread.all and "All requests are relayed to a worker unchanged" in log


def test_router_exits_with_a_config_error_if_its_worker_is_not_sglang(tmp_path: Path) -> None:
    status, log, _ = prepared(tmp_path, answering(b"<html>"))
    assert status == EXIT_CONFIG and "not an SGLang server" in log
