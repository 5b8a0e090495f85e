"""Asks plain SGLang servers what they say of themselves. A frontend has to know that before it starts.

Nobody knows in which order servers and frontend start, so `FirstWorkerProbe` waits for the first server. It ends at
once where no waiting would help.
"""

from __future__ import annotations

import asyncio
import logging
import os
import re
import socket
import ssl
import threading
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from concurrent.futures import Future
from typing import Any, TypeAlias

from sglang_kevlar.router.external.http import NotHttpError, WorkerHttp

logger = logging.getLogger(__name__)

#: what a server says of itself: its resolved flags, with the names of SGLang's ``ServerArgs``
ServerInfo: TypeAlias = dict[str, Any]

#: The second is the older name, which not all versions have.
PATHS = ("/server_info", "/get_server_info")
#: Seconds that an answer may take. SGLang asks its scheduler for a part of it, which may compute a long prompt.
PATIENCE = 60.0
#: seconds between two questions to a server that does not answer
RETRY = 0.5
#: how many seconds the others have to answer, too, when the first server has
GRACE = 1.0
#: seconds after which the log says again whom the frontend waits for
REMIND = 30.0


def write_log() -> None:
    """Show what this module logs before SGLang has set up the log, which it does when its arguments are known."""
    handler = logging.StreamHandler()
    handler.setFormatter(logging.Formatter("[%(asctime)s] %(message)s", "%Y-%m-%d %H:%M:%S"))
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)


class NotReadyError(Exception):
    """The server does not answer now. It may later. The text goes on behind its address, as in "is not reached"."""


class UnusableWorkerError(Exception):
    """This is no SGLang server that we could use, and waiting would not change that. The text is like the other's."""


async def server_info(http: WorkerHttp) -> ServerInfo:
    """What a server says of itself. Raises NotReadyError, UnusableWorkerError."""
    try:
        status, info = await http.ask(*PATHS, seconds=PATIENCE)
    except OSError as error:
        raise await why_unreached(http, error) from None
    if status in (401, 403):
        wrong = "another API key" if http.key else "an API key"
        raise UnusableWorkerError(f"wants {wrong}: --worker-api-key, or --api-key if clients send it")
    if status not in (200, 404):
        raise NotReadyError(f"answers with status {status}")
    if status == 404 or not isinstance(info, dict) or not isinstance(info.get("model_path"), str):
        raise UnusableWorkerError(f"answers, but not as a server of SGLang does (GET {PATHS[0]})")
    return info


async def why_unreached(http: WorkerHttp, error: OSError) -> NotReadyError | UnusableWorkerError:
    if isinstance(error, ssl.SSLCertVerificationError):
        untrusted = f"has a certificate that this host does not trust ({error.verify_message})"
        return UnusableWorkerError(f"{untrusted}; --ca-cert-paths FILE names those that it should")
    if isinstance(error, ssl.SSLError):
        return UnusableWorkerError("does not speak HTTPS; write http://")
    if isinstance(error, NotHttpError | ConnectionResetError) and await http.speaks_tls():
        return UnusableWorkerError("speaks HTTPS; write https://")
    if isinstance(error, NotHttpError):
        return UnusableWorkerError("answers, but not in HTTP")
    if isinstance(error, socket.gaierror):
        return NotReadyError("is not found: no host with this name is known")
    numbers = re.findall(r"Errno (\d+)", str(error))  # one for each address of the host
    return NotReadyError(
        f"is not reached: {os.strerror(int(numbers[-1])) if numbers else str(error) or type(error).__name__}"
    )


def model_names(info: ServerInfo) -> set[str]:
    """By which one recognizes a model. Hosts may have the same one in different folders."""
    return {str(info.get("served_model_name")), os.path.basename(str(info["model_path"]).rstrip("/"))}


def init_info(info: ServerInfo) -> dict[str, int | str]:
    """What SGLang's frontend reads of the values that its scheduler sends when it is ready."""
    names = ("status", "max_total_num_tokens", "max_req_input_len")
    found: dict[str, Any] = {name: info[name] for name in names if name in info}
    if "max_req_input_len" in found:
        # SGLang 0.5 reports only the limit of prompts, which is six tokens lower.
        found["max_req_len"] = info.get("max_req_len", found["max_req_input_len"] + 6)
    return found


class FirstWorkerProbe:
    """Asks all servers at the same time, in a thread, so that SGLang can be imported meanwhile."""

    def __init__(
        self,
        urls: Sequence[str],
        key: str | None,
        ask: Callable[[WorkerHttp], Awaitable[ServerInfo]] = server_info,
    ) -> None:
        self._https = [WorkerHttp(url, key) for url in urls]
        self._ask = ask
        self._is_enough = False
        self._found: Future[Mapping[str, ServerInfo]] = Future()
        threading.Thread(target=self._run, daemon=True).start()

    def wait(self) -> Mapping[str, ServerInfo]:
        """What the servers say that answer first, in their order. Waits without a limit for one. Raises
        UnusableWorkerError."""
        return self._found.result()

    def first(self) -> ServerInfo | None:
        """The first answer, if there is one by now."""
        found = self._found.done() and self._found.exception() is None
        return next(iter(self._found.result().values())) if found else None

    def stop(self) -> None:
        self._is_enough = True

    def _run(self) -> None:
        try:
            self._found.set_result(asyncio.run(self._first_answers()))
        except Exception as problem:
            self._found.set_exception(problem)

    async def _first_answers(self) -> Mapping[str, ServerInfo]:
        answers: dict[str, ServerInfo] = {}
        problems: dict[str, Exception] = {}

        async def keep_asking(http: WorkerHttp) -> None:
            while True:
                try:
                    answers[http.url] = await self._ask(http)
                    return
                except UnusableWorkerError as problem:
                    problems[http.url] = problem
                    return
                except NotReadyError as problem:
                    problems[http.url] = problem
                finally:
                    http.close()
                await asyncio.sleep(RETRY)

        asking = {asyncio.ensure_future(keep_asking(http)) for http in self._https}
        remind = 0.0
        while asking and not answers and not self._is_enough:
            _, asking = await asyncio.wait(asking, timeout=RETRY, return_when=asyncio.FIRST_COMPLETED)
            if asking and not answers and len(problems) == len(self._https) and time.monotonic() > remind:
                logger.info("Waiting for a server of --worker-urls. %s.", _list(problems))
                remind = time.monotonic() + REMIND
        if asking:
            await asyncio.wait(asking, timeout=GRACE)
        if not answers:
            raise UnusableWorkerError(f"--worker-urls: {_list(problems)}")
        for url in problems.keys() - answers.keys():
            logger.warning("Not there yet: %s %s.", url, problems[url])
        return {http.url: answers[http.url] for http in self._https if http.url in answers}


def _list(problems: Mapping[str, Exception]) -> str:
    return "; ".join(f"{url} {problem}" for url, problem in problems.items())
