"""A router in relay mode as a process of its own."""

from __future__ import annotations

import asyncio
import os
import re
import signal
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import httpx

from kevlar_testing.fakes.typed_events import parse

TIMEOUT_S = 120


class RouterProcess:
    def __init__(self, process: asyncio.subprocess.Process, log: Path) -> None:
        self.process, self._log = process, log
        self.url = ""

    @property
    def log(self) -> str:
        return self._log.read_text()

    async def until_logged(self, pattern: str) -> re.Match[str]:
        async with asyncio.timeout(TIMEOUT_S):
            while (found := re.search(pattern, self.log)) is None:
                assert self.process.returncode is None or re.search(pattern, self.log), self.log
                await asyncio.sleep(0.02)
        return found

    async def until_serving(self, workers: int) -> None:
        await self.until_logged(rf"(?s)(worker group \d+ is the SGLang.*){{{workers}}}")

    async def exit_status(self) -> int:
        return await asyncio.wait_for(self.process.wait(), TIMEOUT_S)


@asynccontextmanager
async def router_process(
    command: Sequence[object], folder: Path, env: dict[str, str] | None = None
) -> AsyncIterator[RouterProcess]:
    """Run ``command`` in ``folder``. Yields when the router listens."""
    log = folder / "router.log"
    if env is None and (path := os.environ.get("PYTHONPATH")):
        env = {**os.environ, "PYTHONPATH": os.pathsep.join(map(os.path.abspath, path.split(os.pathsep)))}
    with log.open("wb") as output:
        process = await asyncio.create_subprocess_exec(
            *map(str, command), cwd=folder, env=env, stdout=output, stderr=output, start_new_session=True
        )
    try:
        router = RouterProcess(process, log)
        router.url = (await router.until_logged(r"The router serves at (\S+) "))[1]
        yield router
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        await process.wait()


def client(url: str = "", **options) -> httpx.AsyncClient:
    return httpx.AsyncClient(base_url=url, timeout=TIMEOUT_S, trust_env=False, **options)


def events_of(stream: str) -> list[dict]:
    return parse(stream.encode())


def token_ids(stream: str) -> list[int]:
    """The output token ids of an incremental /generate stream."""
    return [token for event in events_of(stream) for token in event.get("output_ids", ())]
