"""The router in relay mode as operators run it: a process with ports, signals and files. The workers are scripted."""

from __future__ import annotations

import asyncio
import json
import os
import re
import shlex
import signal
import socket
import ssl
import subprocess
import sys
import time
from pathlib import Path

import httpx
import pytest

from kevlar_testing.certificates import certificate_for_loopback
from kevlar_testing.fakes import relay_world
from kevlar_testing.fakes.cluster_stand_in import ClusterStandIn
from kevlar_testing.fakes.relay_world import (
    count_to,
    counting,
    eventually,
    respond_json,
    respond_with,
    token_event,
    worker,
)
from kevlar_testing.fakes.router_process import client, events_of, router_process, token_ids
from kevlar_testing.fakes.scripted_http import Write, chunk, scripted_http
from kevlar_testing.ports import free_port
from sglang_kevlar import launch_router
from sglang_kevlar.client import AsyncResumingTransport
from sglang_kevlar.config import flag_table, given_flags
from sglang_kevlar.router.launch import ALWAYS
from sglang_kevlar.router.relay.standalone import flags
from sglang_kevlar.router.relay.standalone.ports import open_ports
from sglang_kevlar.runtime.launcher import signals
from sglang_kevlar.runtime.processes.shutdown import REPEATED_INTERRUPT_S

pytestmark = pytest.mark.gate

RELAY = ("--router-mode", "relay", "--port", "0")
ROUTER = (sys.executable, "-m", "sglang_kevlar", "router", *RELAY)
TESTS = Path(__file__).parents[2]


def key(value: str) -> dict[str, str]:
    return {"Authorization": f"Bearer {value}"}


class PausedStream:
    """A worker's script for `count_to(2)` that sends the last token once ``resume`` is set."""

    def __init__(self) -> None:
        self.paused, self.resume = asyncio.Event(), asyncio.Event()
        self.script = counting(1, self._finish)

    async def _finish(self, write: Write) -> None:
        self.paused.set()
        await self.resume.wait()
        await write(chunk(token_event(2, 1, True)) + chunk(b"data: [DONE]\n\n") + b"0\r\n\r\n")

    async def begin(self, http: httpx.AsyncClient) -> httpx.Response:
        response = await http.send(http.build_request("POST", "/generate", json=count_to(2)), stream=True)
        await self.paused.wait()
        return response


# ---- signals


@pytest.mark.io
async def test_sigterm_drains_streams_whatever_other_signals_come(tmp_path: Path) -> None:
    stream = PausedStream()
    async with worker(stream.script) as one, router_process([*ROUTER, "--worker-urls", one.url], tmp_path) as router:
        async with client(router.url) as http, client(router.url) as late:
            response = await stream.begin(http)
            for number in (signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM):
                router.process.send_signal(number)
            await router.until_logged("SIGTERM: draining")
            for number in (signal.SIGTERM, signal.SIGQUIT, signal.SIGINT):
                router.process.send_signal(number)
                await router.until_logged(f"{number.name}: shutting down already")
            assert (await late.get("/readyz")).status_code == 503
            refused = await late.post("/generate", json=count_to(2))
            assert refused.status_code == 503 and "retry-after" in refused.headers
            stream.resume.set()
            text = (await response.aread()).decode()
        assert token_ids(text) == [1, 2] and text.endswith("[DONE]\n\n")
        assert await router.exit_status() == 0 and "Traceback" not in router.log


@pytest.mark.parametrize("ending", ["second Ctrl-C", "drain timeout"])
@pytest.mark.io
async def test_a_drain_that_ends_early_leaves_no_stream_looking_complete(tmp_path: Path, ending: str) -> None:
    stream, timeout = PausedStream(), "0" if ending == "drain timeout" else "3600"
    async with worker(stream.script) as one:
        command = [*ROUTER, "--worker-urls", one.url, "--shutdown-grace-period-secs", timeout]
        async with router_process(command, tmp_path) as router, client(router.url) as http:
            response = await stream.begin(http)
            router.process.send_signal(signal.SIGINT)
            await router.until_logged("SIGINT: draining")
            if ending == "second Ctrl-C":
                await asyncio.to_thread(time.sleep, REPEATED_INTERRUPT_S)
                router.process.send_signal(signal.SIGINT)
            text = (await response.aread()).decode()
            assert "shut down" in events_of(text)[-1]["error"]["message"] and "[DONE]" not in text
            assert await router.exit_status() == 0 and "Traceback" not in router.log


# ---- ports, keys and files


@pytest.mark.io
async def test_a_config_file_sets_ports_keys_cors_and_the_log_folder(tmp_path: Path) -> None:
    admin, metrics = (f"http://127.0.0.1:{free_port()}" for _ in range(2))
    async with worker(respond_json) as one:
        (tmp_path / "router.yaml").write_text(f"""
            worker-urls: [{one.url}]
            api-key: user
            admin-api-key: admin
            admin-port: {admin.rpartition(":")[2]}
            prometheus-port: {metrics.rpartition(":")[2]}
            prometheus-host: 127.0.0.1
            cors-allowed-origins: [https://a.example]
            log-dir: logs
            stream-memory: 1
        """)
        async with router_process([*ROUTER, "--config=router.yaml"], tmp_path) as router, client(router.url) as http:
            await router.until_serving(1)

            async def status(url: str, sent: str = "none") -> int:
                return (await http.get(url, headers=key(sent))).status_code

            assert [await status(path) for path in ("/health", "/healthz", "/readyz", "/readiness")] == [200] * 4
            assert [await status("/v1/models", sent) for sent in ("none", "user")] == [401, 200]
            assert one.asked[-1].headers["authorization"] == "Bearer user"
            for sent, expected in (("none", 401), ("user", 200)):
                assert (await http.post("/v1/messages", json={}, headers={"x-api-key": sent})).status_code == expected
            assert "x-api-key" not in one.asked[-1].headers, "the worker may have another key than the router"
            assert {await status(path, "admin") for path in ("/workers", "/kevlar/status", "/metrics")} == {404}
            assert [await status(f"{admin}/workers", sent) for sent in ("user", "admin")] == [401, 200]
            assert await status(f"{admin}/kevlar/") == 200
            assert 'sglang_kevlar_group_ready{group="0"} 1' in (await http.get(f"{metrics}/metrics")).text
            assert await status(f"{metrics}/workers", "admin") == 404
            for origin, allowed in (("https://a.example", 200), ("https://b.example", 400)):
                preflight = {"Origin": origin, "Access-Control-Request-Method": "POST"}
                assert (await http.options("/generate", headers=preflight)).status_code == allowed
            router.process.send_signal(signal.SIGQUIT)
            assert await router.exit_status() == 0
    (copy,) = (tmp_path / "logs").iterdir()
    assert copy.read_text() == router.log and "no effect in relay mode: --stream-memory" in router.log


@pytest.mark.io
async def test_tls_on_both_sides_behind_a_root_path(tmp_path: Path) -> None:
    own, of_worker, for_worker = (certificate_for_loopback(tmp_path, name) for name in ("router", "worker", "client"))
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=for_worker[0])
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(*of_worker)
    async with worker(counting()) as one, await asyncio.start_server(one._serve, "127.0.0.1", ssl=context) as secured:
        command = [*ROUTER, "--worker-urls", f"https://127.0.0.1:{secured.sockets[0].getsockname()[1]}"]
        command += ["--tls-cert-path", own[0], "--tls-key-path", own[1], "--ca-cert-paths", of_worker[0]]
        command += ["--client-cert-path", for_worker[0], "--client-key-path", for_worker[1]]
        command += ["--fastapi-root-path", "/llm", "--enable-metrics"]
        async with router_process(command, tmp_path) as router:
            assert router.url.startswith("https://")
            async with client(router.url, verify=ssl.create_default_context(cafile=own[0])) as http:
                assert token_ids((await http.post("/generate", json=count_to(3))).text) == [1, 2, 3]
                assert one.asked[-1].path == "/generate"
                for path in ("/readyz", "/kevlar/status", "/kevlar/", "/workers", "/metrics"):
                    assert (await http.get(path)).status_code == 200, path


def test_port_in_use_fails_startup_with_a_one_line_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        command = [*ROUTER, "--port", str(taken.getsockname()[1])]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    (line,) = done.stderr.splitlines()
    assert done.returncode == 78 and "--port: cannot listen" in line and "in use" in line


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ("--admin-port {port}", "--admin-port: cannot listen"),
        ("--prometheus-port {port} --prometheus-host 127.0.0.1", "--prometheus-port: cannot listen"),
        ("--ssl-certfile one.crt --ssl-keyfile other.key", "--ssl-keyfile other.key must be a certificate and its key"),
        ("--ssl-certfile one.key --ssl-keyfile one.crt", "--ssl-certfile one.key and"),
        ("--ssl-certfile locked.crt --ssl-keyfile locked.key", "needs --ssl-keyfile-password"),
        ("--ssl-certfile one.crt --ssl-keyfile one.key --ssl-ca-certs none", "--ssl-ca-certs none cannot be used"),
    ],
)
def test_error_names_the_unusable_port_or_certificate(given: str, message: str, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name, *options in (("one",), ("other",), ("locked", "-passout", "pass:secret")):
        certificate_for_loopback(tmp_path, name, *options)
    settings = flags.parse([*ALWAYS, *f"--port {{port}} {given}".format(port=free_port()).split()])
    with pytest.raises(OSError, match=message):
        open_ports(respond_json, settings)


@pytest.mark.io
async def test_sglangs_variable_sets_how_long_idle_connections_stay_open(monkeypatch, capsys) -> None:
    monkeypatch.delenv("SGLANG_TIMEOUT_KEEP_ALIVE", raising=False)
    assert flags.parse([*ALWAYS, "--port", "0"]).keep_alive_timeout_s > 600  # Google's load balancers
    monkeypatch.setenv("SGLANG_TIMEOUT_KEEP_ALIVE", "75")
    _, (server,) = open_ports(respond_json, flags.parse([*ALWAYS, "--port", "0"]))
    await server.close()
    assert server._server.config.timeout_keep_alive == 75
    monkeypatch.setenv("SGLANG_TIMEOUT_KEEP_ALIVE", "75s")
    with pytest.raises(SystemExit):
        flags.parse(ALWAYS)
    assert "SGLANG_TIMEOUT_KEEP_ALIVE must be" in capsys.readouterr().err


# ---- workers


@pytest.mark.io
async def test_discovered_pods_become_workers(tmp_path: Path) -> None:
    cluster = await ClusterStandIn(tmp_path).start()
    env = {**os.environ, "KUBERNETES_SERVICE_HOST": "127.0.0.1"}
    env["KUBERNETES_SERVICE_PORT"] = cluster.url.rpartition(":")[2]
    async with worker(counting()) as one:
        command = [sys.executable, TESTS / "unit/programs/router_in_pod.py", tmp_path, *RELAY, "--service-discovery"]
        command += ["--selector", "app=engine", "tier=gpu", "--service-discovery-namespace", "models"]
        command += ["--service-discovery-port", one.url.rpartition(":")[2]]
        async with router_process(command, tmp_path, env) as router, client(router.url) as http:
            assert [(await http.get(path)).status_code for path in ("/healthz", "/readyz")] == [200, 503]
            await cluster.pod("a", "127.0.0.1")
            await router.until_serving(1)
            assert token_ids((await http.post("/generate", json=count_to(3))).text) == [1, 2, 3]
            router.process.terminate()
            assert await router.exit_status() == 0 and "Traceback" not in router.log
    await cluster.stop()


@pytest.mark.io
async def test_a_worker_that_requires_another_key_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    async with scripted_http(respond_with(401)) as one, relay_world.router(one.url, worker_api_key="wrong"):
        await eventually(lambda: len(one.asked) > 2)
    assert caplog.text.count(f"{one.url}: the worker requires a different API key: set --worker-api-key") == 1


@pytest.mark.io
async def test_model_id_excludes_the_workers_of_other_models(caplog: pytest.LogCaptureFixture) -> None:
    async with (
        worker(respond_json, served_model_name="other") as other,
        worker(respond_json, served_model_name="wanted") as wanted,
        relay_world.router(other.url, wanted, model_id="wanted") as router,
    ):
        await eventually(lambda: f"{other.url}: the worker serves other, but --model-id is wanted" in caplog.text)
        assert [channel.group for channel in router.relay.serving()] == [1]


@pytest.mark.io
async def test_session_aware_keeps_each_session_on_its_worker() -> None:
    async with worker(respond_json) as one, worker(respond_json) as other:
        async with relay_world.router(one, other, policy="session_aware") as router:
            for session in "abcdefgh" * 4:
                await router.ask("/generate", {"text": os.urandom(64).hex()}, **{"x-session-id": session})
    first, second = ({asked.headers["x-session-id"] for asked in each.asked} for each in (one, other))
    assert first.isdisjoint(second) and len(first | second) == 8


# ---- resumable streams


@pytest.mark.io
async def test_idempotency_key_is_reported_as_unsupported_and_no_token_is_repeated(tmp_path: Path) -> None:
    stream = PausedStream()
    async with worker(stream.script) as one, router_process([*ROUTER, "--worker-urls", one.url], tmp_path) as router:
        async with client(router.url, transport=AsyncResumingTransport(httpx.AsyncHTTPTransport())) as http:
            response = await stream.begin(http)
            assert response.headers["x-kevlar-resumable"] == "false" and "idempotency-key" not in one.asked[0].headers
            again = await http.post("/generate", json=count_to(2), headers={"Last-Event-ID": "1"})
            assert again.status_code == 404 and "need token mode" in again.text and len(one.asked) == 1
            assert router.log.count("Ignoring the Idempotency-Key") == 1
            router.process.kill()
            with pytest.raises(httpx.TransportError):
                await response.aread()


# ---- flags


@pytest.fixture
def check(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(signals, "exit_on_signal", lambda: None)  # the handler would change how this process exits
    return lambda line: launch_router.run(["--check", "--router-mode", "relay", *shlex.split(line)])


@pytest.mark.parametrize(
    ("given", "message"),
    [
        ("--worker_urls http://a", "unknown flag --worker_urls; did you mean --worker-urls?"),
        ("--hold-tool-call", "did you mean --hold-tool-calls?"),
        ("--admin-api-kye=secret", "did you mean --admin-api-key"),
        ("--tp 2", "unknown flag --tp. A router in relay mode does not take SGLang's flags"),
        ("--lease 2 secret", "belongs to no flag"),
        ("--listen 127.0.0.1:1", "--listen: a router does not take this flag"),
        ("--peers a=127.0.0.1:1", "--peers: a router does not take this flag"),
        ("--config listen.yaml", "--listen: a router does not take this flag"),
        ("--config retries.yaml", "--retry-max-retries of sglang-router can be given only on the command line"),
        ("--config=absent.yaml", "--config absent.yaml: No such file"),
        ("--tls-cert-path absent --tls-key-path listen.yaml", "(--tls-cert-path): cannot read 'absent'"),
        ("--tls-cert-path listen.yaml", "together with --ssl-keyfile"),
        ("--admin-port 1 --prometheus-port 1", "must differ from --admin-port"),
    ],
)
def test_error_names_the_invalid_flag(given: str, message: str, check, capsys, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    Path("listen.yaml").write_text("listen: 127.0.0.1:1")
    Path("retries.yaml").write_text("retry-max-retries: 2")
    with pytest.raises(SystemExit) as ended:
        check(given)
    written = capsys.readouterr().err
    assert ended.value.code == 2 and message in written and "secret" not in written


def test_flags_without_effect_are_accepted_and_reported(check, capsys: pytest.CaptureFixture[str]) -> None:
    assert check("--enable-trace --reasoning-parser qwen3 --keep-kv on --lease 2") == 0
    assert capsys.readouterr().out.endswith("relay mode: --enable-trace, --keep-kv, --reasoning-parser\n")
    assert given_flags.ours().issuperset(flags.EFFECTIVE_FLAGS)


def test_every_flag_that_relay_mode_reads_is_declared_for_relay_mode() -> None:
    package = Path(launch_router.__file__).parent
    files = [file for part in ("relay", "workers") for file in package.glob(f"router/{part}/**/*.py")]
    files.append(package / "http_common/limits.py")
    read = {name for file in files for name in re.findall(r"(?:\b_?args|\bkevlar)\.(\w+)", file.read_text())}
    assert "relay_memory" in read
    assert {name for name, flag in flag_table.FLAGS.items() if name in read and not flag.relay_mode} == set()


def test_the_admin_key_comes_from_the_environment_unless_a_flag_gives_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SGLANG_KEVLAR_ADMIN_API_KEY", "variable")
    assert flags.parse(ALWAYS).http.admin_api_key == "variable"
    assert flags.parse([*ALWAYS, "--admin-api-key", "flag"]).http.admin_api_key == "flag"


def test_a_command_of_sgl_router_is_accepted(check) -> None:
    assert check("--model-id m --chat-routing reorg --policy session_aware --no-tokenizer --worker-urls http://a") == 0


def test_public_commands_of_sglang_router_have_no_unknown_flag(check, capsys, monkeypatch) -> None:
    monkeypatch.setattr(os, "access", lambda *_: True)  # their files are not on this host
    for command in json.loads(Path(__file__).with_name("router_commands.json").read_text())["commands"]:
        try:
            check(command["args"])
        except SystemExit:
            written = capsys.readouterr()
            assert "refused:" in written.out or "--grpc-mode" in written.err, written.err
        capsys.readouterr()
