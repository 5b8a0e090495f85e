"""``verify --worker-urls`` with its real router and proxies, against mock workers."""

from __future__ import annotations

import asyncio
import signal
import subprocess
import sys
from contextlib import asynccontextmanager

import aiohttp
import psutil
import pytest

from kevlar_testing.fakes.instant_worker import InstantWorker
from sglang_kevlar.router.workers.server_info import facts_of
from sglang_kevlar.verify.workers.cases import APIS
from sglang_kevlar.verify.workers.options import parse
from sglang_kevlar.verify.workers.proxy import Traffic, WorkerProxy
from sglang_kevlar.verify.workers.report import CannotRunError
from sglang_kevlar.verify.workers.router_process import running_router
from sglang_kevlar.verify.workers.run import run

pytestmark = [pytest.mark.gate, pytest.mark.io]

TIMEOUT_S = 120
#: The lease is long, because the mocks stall whenever pytest does.
FLAGS = ("--router-mode", "relay", "--lease", "100", "--worker-urls")
READ_ONLY = {"/server_info", "/model_info", "/openapi.json", "/v1/loads", "/ready", "/v1/tokenize", "/v1/detokenize"}


@asynccontextmanager
async def command(url):
    argv = [sys.executable, "-m", "sglang_kevlar", "verify", *FLAGS, url]
    process = await asyncio.create_subprocess_exec(*argv, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    try:
        async with asyncio.timeout(TIMEOUT_S):
            yield process
    finally:
        if process.returncode is None:
            process.terminate()
            await process.wait()


async def test_a_stream_resumes_on_the_other_worker_and_no_worker_gets_an_admin_call(capsys):
    first, second = InstantWorker("secret"), InstantWorker("secret")
    async with first.serving() as one, second.serving() as other:
        status = await run(parse([*FLAGS, one, other, "--api-key", "own", "--worker-api-key", "secret"]))
    printed = " ".join(capsys.readouterr().out.split())
    assert status == 0 and printed.endswith("PASSED: 1 resumed, 0 failed, 12 not tested."), printed
    assert any(f"/generate text resumed worker {move}, relay mode" in printed for move in ("0 -> 1", "1 -> 0"))
    assert "/v1/messages text not tested the worker lacks this API" in printed
    assert "reasoning not tested the worker has no --reasoning-parser" in printed
    assert "secret" not in printed
    requests = first.requests + second.requests
    assert {path for path, _ in requests} - READ_ONLY == {*APIS}
    limits = [body["sampling_params"]["max_new_tokens"] for path, body in requests if path == "/generate"]
    assert sorted(limits) == [1, 1, 64 - 24, 64], "a probe of each worker's weights, the resume, and the stream"


async def test_the_temporary_router_lends_the_workers_key_to_nobody():
    async with InstantWorker("secret").serving() as url:
        async with running_router(parse([*FLAGS, url, "--worker-api-key", "secret"]), [url]) as client:
            own = await client.get("/model_info")
            async with aiohttp.request("GET", own.url) as without_key:
                assert (own.status, without_key.status) == (200, 401)


async def test_a_broken_resume_fails_the_command_and_is_named():
    async with InstantWorker(starts_again=True).serving() as url, command(url) as process:
        printed = (await process.communicate())[0].decode()
    assert process.returncode == 1, printed
    assert "the text started again" in printed and "FAILED: text on /generate" in printed


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
async def test_a_signal_ends_the_router_and_the_request_at_the_worker(number):
    worker = InstantWorker(stalls=True)
    async with worker.serving() as url, command(url) as process:
        await worker.stalled.wait()
        children = psutil.Process(process.pid).children(recursive=True)
        process.send_signal(number)
        printed = (await process.communicate())[0].decode()
        await worker.disconnected.wait()
    assert process.returncode == 128 + number and "Traceback" not in printed, printed
    assert children and not any(child.is_running() for child in children)


async def test_the_proxy_blocks_admin_calls_and_aborts_of_other_requests():
    worker, traffic = InstantWorker(), Traffic(1)
    allowed = [("/v1/completions", {"rid": "ours"}), ("/v1/completions", {}), ("/abort_request", {"rid": "ours"})]
    aborts = [{"rid": "theirs"}, {"rid": "our"}, {"rid": ""}, {}, {"rid": "ours", "abort_all": True}]
    refused = [("/flush_cache", {}), ("/pause_generation", {}), *(("/abort_request", body) for body in aborts)]
    async with worker.serving() as url, aiohttp.ClientSession() as http:
        async with WorkerProxy(0, url, facts_of({"model_path": "m"}), http, traffic).listening() as proxy:
            for path, body in allowed + refused:
                (await http.post(proxy + path, json=body)).release()
            (await http.get(proxy + "/flush_cache")).release()
    assert worker.requests == allowed
    assert traffic.blocked == {"GET /flush_cache", *(f"POST {path}" for path, _ in refused)}


@pytest.mark.parametrize(
    ("settings", "flags", "message"),
    [
        ({"key": "secret"}, [], "requires an API key"),
        ({"info": {"disaggregation_mode": "decode"}}, [], "PD disaggregation"),
        ({"info": {"model_path": "other"}}, [], "cannot resume the responses of"),
        ({}, ["--no-such-flag"], "(?s)the router has exited.*--no-such-flag"),
    ],
)
async def test_an_unusable_setup_is_explained_before_any_generation(settings, flags, message):
    worker = InstantWorker(**settings)
    async with InstantWorker().serving() as one, worker.serving() as other:
        with pytest.raises(CannotRunError, match=message):
            await run(parse([*FLAGS, one, other, *flags]))
    assert worker.requests == [("/server_info", {})]


@pytest.mark.parametrize("flags", [["--decode", "http://b:1"], ["--service-discovery", "--selector", "a=b"]])
def test_flags_that_would_reach_workers_past_the_proxies_are_refused(flags, capsys):
    with pytest.raises(SystemExit, match="2"):
        parse([*FLAGS, "http://a:1", *flags])
    assert flags[0] in capsys.readouterr().err
