"""Runs the temporary router, and waits until it routes to every worker."""

from __future__ import annotations

import asyncio
import socket
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import aiohttp

from sglang_kevlar.config import secret_flags
from sglang_kevlar.config.api_keys import KEY_ENVIRONMENTS
from sglang_kevlar.verify.launch import Launch
from sglang_kevlar.verify.workers.options import Options
from sglang_kevlar.verify.workers.report import CannotRunError

POLL_INTERVAL_S = 0.1
PROBE_TIMEOUT_S = 60.0
LOG_LINES = 15
#: The workers take turns, and our cuts do not open their circuit breakers.
_FLAGS = ("--host", "127.0.0.1", "--policy", "round_robin", "--error-budget", "1000")


@asynccontextmanager
async def running_router(options: Options, proxy_urls: Sequence[str]) -> AsyncIterator[aiohttp.ClientSession]:
    """Yields a client of the router. Raises CannotRunError."""
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    command = [sys.executable, "-m", "sglang_kevlar.launch_router", *options.router_flags, *_FLAGS]
    command += ["--port", str(port), "--drain-timeout", "0", "--worker-urls", *proxy_urls]
    command, secrets = secret_flags.hidden(command)
    with tempfile.TemporaryDirectory(prefix="kevlar-verify-") as folder:
        log = Path(folder, "router.log")
        with Launch(command, log, {KEY_ENVIRONMENTS["api_key"]: options.api_key or "", **secrets}) as launch:
            async with aiohttp.ClientSession(
                f"http://127.0.0.1:{port}",
                connector=aiohttp.TCPConnector(force_close=True),
                headers={"Authorization": f"Bearer {options.api_key}"} if options.api_key else {},
                timeout=aiohttp.ClientTimeout(total=options.timeout_s),
            ) as client:
                if problem := await _wait_until_ready(launch, client, options.timeout_s):
                    lines = log.read_text(errors="replace").splitlines()[-LOG_LINES:]
                    lines = [line for line in lines if "server_args=" not in line]  # pages long, and may hold keys
                    raise CannotRunError("\n  ".join([f"{problem}. The router's log ends with:", *lines]))
                await _wait_for_probe(client)
                yield client


async def _wait_until_ready(launch: Launch, client: aiohttp.ClientSession, timeout_s: float) -> str | None:
    """Returns why the router will not be ready, or None once it is."""
    with suppress(TimeoutError):
        async with asyncio.timeout(timeout_s):
            while launch.process.poll() is None:
                if {group["state"] for group in (await _status(client)).get("groups", ())} == {"ready"}:
                    return None
                await asyncio.sleep(POLL_INTERVAL_S)
            return "the router has exited"
    return f"the router did not accept all workers within {timeout_s:g} s (--timeout)"


async def _wait_for_probe(client: aiohttp.ClientSession) -> None:
    """Let the router learn the model's markers, as it has long before a real crash. A failed probe never reports."""
    with suppress(TimeoutError):
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            while not (await _status(client)).get("relay_resume"):
                await asyncio.sleep(POLL_INTERVAL_S)


async def _status(client: aiohttp.ClientSession) -> dict[str, Any]:
    """Empty while the router does not serve."""
    try:
        async with client.get("/kevlar/status", raise_for_status=True) as response:
            return await response.json()
    except aiohttp.ClientError:
        return {}
