"""Has prompts computed by a second server, for SGLang's pairs of prefill and decode.

Both servers get the same request. They find each other by a random number, the room. The first one computes the prompt
and sends its KV to the second one, which makes the answer.
"""

from __future__ import annotations

import asyncio
import logging
import secrets
import uuid
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from typing import Any, Protocol
from urllib.parse import urlsplit

import msgspec

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.prefix_index import block_hashes
from sglang_kevlar.core.routing import RequestRouter
from sglang_kevlar.router.external.http import WorkerHttp, message_of
from sglang_kevlar.router.external.server_info import ServerFacts

logger = logging.getLogger(__name__)

#: seconds between two tries to get KV from one server to another
RETRY = 1.0
#: after so many seconds the log says that none has come
SAY_AFTER = 10.0


#: fields of a request that concern only its answer
_OF_ANSWER = ("routed_dp_rank", "data_parallel_rank", "stream_options")


class BusyError(Exception):
    """No server takes the request now. The text says why."""


class KVTransferUnreachableError(Exception):
    """No KV gets to this server, but to another one."""


class PrefillRefusedError(Exception):
    """A server does not compute this prompt, and no other one would."""

    def __init__(self, status: int, message: str) -> None:
        super().__init__(message)
        self.status = status


class PrefillFailedError(ConnectionError):
    """A server has not computed a prompt. Another one may."""


class PrefillLost(PrefillFailedError):
    """The server has died that computed a prompt."""


class Prompt(msgspec.Struct, frozen=True):
    """A prompt that another server computes. Without one there is nothing in it."""

    #: what is added to the request, so that both servers find each other
    meeting: Mapping[str, Any] = {}
    #: ends with what the other server answers
    computing: asyncio.Future[Any] | None = None

    async def computed(self) -> Any:
        """What the other server answers; None if there is none. When that fails, `PdPairs.prompt` interrupts this."""
        if self.computing is None:
            return None
        await asyncio.wait({self.computing})
        if self.computing.cancelled() or self.computing.exception() is not None:
            await asyncio.Future()
        return self.computing.result()


class PdChannel(Protocol):
    """What `PdPairs` needs from the channel to a prefill or decode worker (`channel.ExternalWorkerChannel`)."""

    lifecycle: GroupLifecycle
    server: ServerFacts
    http: WorkerHttp

    @property
    def closed(self) -> bool: ...

    def choose_rank(self, prompt: Sequence[int]) -> int | None: ...

    async def compute(self, path: str, body: Mapping[str, Any]) -> Any: ...


class PdPairs:
    def __init__(self, args: KevlarArgs, on_partner: Callable[[GroupLifecycle], None]) -> None:
        """``on_partner`` is told when a server has got KV of another one for the first time."""
        self._router = RequestRouter(args, for_prompts=True)
        self._channels: dict[int, PdChannel] = {}
        self._on_partner = on_partner
        self._meetings: set[asyncio.Task[None]] = set()

    def add(self, channel: PdChannel) -> None:
        """A server is ready that does half of each request."""
        for group, gone in list(self._channels.items()):
            if gone.closed:
                del self._channels[group]
                if gone.server.half == "prefill":
                    self._router.remove(group)
        for other in self._channels.values():
            if other.server.half != channel.server.half:
                both = (channel, other) if channel.server.half == "prefill" else (other, channel)
                task = asyncio.get_running_loop().create_task(self._meet(*both))
                self._meetings.add(task)
                task.add_done_callback(self._meetings.discard)
        self._channels[channel.lifecycle.group] = channel
        if channel.server.half == "prefill":
            self._router.add(channel.lifecycle, channel.server.capacity)

    def close(self) -> None:
        for task in self._meetings:
            task.cancel()

    async def _meet(self, prompts: PdChannel, answers: PdChannel) -> None:
        """Find out whether KV gets from one server to the other, before requests depend on it.

        A server that makes answers remembers where the others were. It may take SGLang minutes to notice that one of
        them was started anew, and all its requests hang until then.
        """
        said = False
        while not (prompts.closed or answers.closed):
            sampling = {"max_new_tokens": 1, "temperature": 0}
            body = {"rid": f"kevlar-{uuid.uuid4().hex}", "input_ids": [0], "sampling_params": sampling}
            body |= _meeting(prompts)
            asked = [asyncio.ensure_future(_problem(each.http, body)) for each in (answers, prompts)]
            try:
                await asyncio.wait(asked[:1], timeout=SAY_AFTER)
                if not asked[0].done() and not said:
                    said = True
                    logger.warning("%s gets no KV of %s, and no requests for it.", answers.http.url, prompts.http.url)
                problem = await asked[0]
            finally:
                for each in asked:
                    each.cancel()
            if not problem:
                others = {lifecycle for lifecycle in answers.lifecycle.partners if not lifecycle.is_over}
                answers.lifecycle.partners = {*others, prompts.lifecycle}
                self._on_partner(answers.lifecycle)
                return
            logger.info("%s has got no KV of %s: %s", answers.http.url, prompts.http.url, problem)
            await asyncio.sleep(RETRY)

    @asynccontextmanager
    async def prompt(
        self, answers: GroupLifecycle, body: Mapping[str, Any], waits: Callable[[], bool], path: str = "/generate"
    ) -> AsyncIterator[Prompt]:
        """Let another server compute the prompt of this request to ``answers``.

        ``waits``: whether the answer has not begun. Until then whoever waits for it within this context is interrupted
        when the prompt is lost. Raises BusyError, Alone, PrefillRefusedError, PrefillFailedError.
        """
        tokens = list(body.get("input_ids") or ())
        blocks = block_hashes(tokens)
        group = self._router.choose(blocks, len(tokens), weights=answers.weights, among=answers.partners)
        if group is None:
            others = [
                channel.lifecycle.partners for channel in self._channels.values() if channel.lifecycle is not answers
            ]
            if any(partner.serves for partners in others for partner in partners):
                raise KVTransferUnreachableError("no server is ready whose KV gets there")
            raise BusyError("no server is ready that computes prompts")
        server, meeting = self._channels[group], _meeting(self._channels[group])
        # The rank that the client has named makes the answer.
        asked = {name: value for name, value in body.items() if name not in _OF_ANSWER}
        if (rank := body.get("disagg_prefill_dp_rank")) is None:
            rank = server.choose_rank(tokens)
        if rank is not None:
            asked[server.server.names_rank] = meeting["disagg_prefill_dp_rank"] = rank
        self._router.started(group, len(tokens), blocks)
        asked = {"rid": f"kevlar-{uuid.uuid4().hex}", **asked, **meeting, "stream": False}
        computing = asyncio.ensure_future(server.compute(path, asked))
        inside = True

        def ended(task: asyncio.Future[Any]) -> None:
            self._router.finished(group, server.lifecycle.epoch, len(tokens))
            if (task.cancelled() or task.exception() is not None) and inside and waits():
                limit.reschedule(0.0)

        try:
            async with asyncio.timeout(None) as limit:
                computing.add_done_callback(ended)
                try:
                    yield Prompt(meeting, computing)
                finally:
                    inside = False
        except TimeoutError:
            if not limit.expired():
                raise
            if computing.cancelled():
                raise PrefillLost(f"{server.http.url} is lost") from None
            computing.result()
            raise
        finally:
            if waits():
                computing.cancel()


def _meeting(prompts: PdChannel) -> dict[str, Any]:
    host = urlsplit(prompts.http.url).hostname or ""
    return {
        "bootstrap_host": f"[{host}]" if ":" in host else host,
        "bootstrap_port": prompts.server.bootstrap_port,
        # Not `random`: a process that seeds it would repeat the rooms of an earlier process.
        "bootstrap_room": secrets.randbits(63),
    }


async def _problem(http: WorkerHttp, body: Mapping[str, Any]) -> str:
    """Why a server does not answer this request; empty if it does."""
    try:
        status, said = await http.ask("/generate", body=body)
    except OSError as error:
        return str(error) or type(error).__name__
    return "" if status == 200 else message_of(said, status)
