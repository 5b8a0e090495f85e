"""Streaming HTTP responses in the `failover` world, which drive the fast path (`server.fast_path`).

`FastPathStream`, `FastPathWriter`, `ClientConnection` and uvicorn's flow control are the real ones. SGLang's request
state, its endpoint and the socket are simulated. The socket parses every write as a client would, and checks the text
against the oracle.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import msgspec
from uvicorn.protocols.http.flow_control import FlowControl

from sglang_kevlar.core.journal import Entry
from sglang_kevlar.http_common.client_connection import ClientConnection
from sglang_kevlar.server.fast_path import FastPathStream, FastPathWriter, synced_state

if TYPE_CHECKING:
    from kevlar_testing.sim.failover_groups import Client
    from kevlar_testing.sim.failover_world import Sim

DONE = b"data: [DONE]\n\n"


@dataclass
class ResponseState:
    """The part of SGLang's ``ReqState`` that the fast path and the endpoint use."""

    obj: Client
    text: str = ""
    output_ids: list[int] = field(default_factory=list)
    #: text of the outputs that the endpoint has not read yet
    out_list: list[str] = field(default_factory=list)
    finished: bool = False
    event: asyncio.Event = field(default_factory=asyncio.Event)

    def append_text(self, text: str) -> None:
        self.text += text


class Connection:
    """Stands in for uvicorn's request cycle and its transport, and checks the bytes that the client receives."""

    chunked_encoding = True

    def __init__(self, sim: Sim, client: Client, text_field: str) -> None:
        self._sim, self._client, self._text_field = sim, client, text_field
        self.transport: Any = self
        self.flow = FlowControl(self.transport)
        self.disconnected = False
        #: the text of all events received
        self.text = ""
        self._done = False

    async def send(self, message: Any) -> None:
        while self.flow.write_paused:
            await self.flow.drain()
        if not self.disconnected:
            self.write(b"%x\r\n%b\r\n" % (len(message["body"]), message["body"]))

    def write(self, data: bytes) -> None:
        try:
            self._receive(data)
        except Exception as error:  # the caller may be a task of `FastPathStream` whose result is never read
            self._sim.errors.append(error)

    def _receive(self, data: bytes) -> None:
        client, rid = self._client, self._client.rid
        assert not self.disconnected, f"{rid}: write to a closed connection"
        assert not self.flow.write_paused, f"{rid}: write to a paused connection"
        assert not self._done, f"{rid}: write after the end of the response"
        size, _, rest = data.partition(b"\r\n")
        body = rest[: int(size, 16)]
        assert rest[len(body) :] == b"\r\n", f"{rid}: malformed HTTP chunk {data!r}"
        if body == DONE:
            self._done = True
            assert self.text == client.text, f"{rid}: the connection lacks text at the end of the response"
            return
        assert body.startswith(b"data: ") and body.endswith(b"\n\n"), f"{rid}: malformed event {body!r}"
        event = msgspec.json.decode(body[6:])
        self.text += event.pop(self._text_field)
        assert event == {"id": rid, "finish_reason": None}, f"{rid}: wrong event {body!r}"
        assert client.answer_text.startswith(self.text), f"{rid}: the connection got wrong text"


class Stream:
    """One streaming response: SGLang's endpoint, and a client that may read slowly or disconnect."""

    def __init__(self, sim: Sim, client: Client) -> None:
        self._sim, self.client = sim, client
        #: chat completions have "content", completions have "text"
        self._text_field = "text" if sim.faults.event("completion", 0.3) else "content"
        #: whether each output repeats all earlier text, as without SGLang's --incremental-streaming-output
        self._cumulative = sim.faults.seed % 3 != 2
        self.state = ResponseState(client)
        self.connection = Connection(sim, client, self._text_field)
        self._client_connection = ClientConnection(self.connection.send)
        self.direct = FastPathStream(self._client_connection, self._text_field.encode())
        #: steps until the client reads again
        self._paused_steps = 0
        #: steps until the server notices that the client has disconnected
        self._unnoticed_steps = 0
        self._task = sim.loop.create_task(self._endpoint())
        self._task.add_done_callback(self._endpoint_done)

    def add_output(self, text: str, tokens: Sequence[int]) -> None:
        """Take an output as SGLang does. Its state must then be complete, including what took the fast path."""
        state, client = self.state, self.client
        state.append_text(text)
        state.output_ids.extend(tokens)
        state.out_list.append(text)
        state.event.set()
        assert state.output_ids == client.tokens, f"{client.rid}: SGLang's token ids differ from the client's"
        assert state.text == client.text, f"{client.rid}: SGLang's text differs from the client's"

    def step(self) -> None:
        sim, connection = self._sim, self.connection
        if connection.disconnected:
            self._unnoticed_steps -= 1
            if self._unnoticed_steps == 0:
                self._task.cancel()
                if self.client.end is None:
                    sim.abort(self.client)
        elif sim.should_inject("client disconnects", 0.003):
            connection.disconnected = True
            connection.flow.resume_writing()  # as uvicorn does when a connection is lost
            self._unnoticed_steps = sim.random.randrange(1, 5)
        elif self._paused_steps:
            self._paused_steps -= 1
            if not self._paused_steps:
                connection.flow.resume_writing()
        elif sim.should_inject("client reads slowly", 0.02):
            self._paused_steps = sim.random.randrange(1, 20)
            connection.flow.pause_writing()

    async def _outputs(self) -> AsyncGenerator[dict[str, Any]]:
        """As SGLang's tokenizer manager: outputs that have queued up are merged into one."""
        state, finished = self.state, False
        while not finished:
            await state.event.wait()
            state.event.clear()
            queued, state.out_list, finished = state.out_list, [], state.finished
            yield {"text": state.text if self._cumulative else "".join(queued)}

    def _ends(self) -> tuple[ResponseState, Entry] | None:
        return synced_state(self.client, self._sim.rid_to_state, self._sim.failover.journal)

    async def _endpoint(self) -> None:
        send, sent = self._client_connection.send, 0
        async with aclosing(self.direct.watch(self._outputs(), self._cumulative, self._ends)) as outputs:
            async for output in outputs:
                text = output["text"][sent:] if self._cumulative else output["text"]
                sent += len(text)
                if text or self._text_field == "text":
                    event = {"id": self.client.rid, self._text_field: text, "finish_reason": None}
                    await send({"type": "http.response.body", "body": b"data: %b\n\n" % msgspec.json.encode(event)})
        await send({"type": "http.response.body", "body": DONE})

    def _endpoint_done(self, task: asyncio.Task[None]) -> None:
        self._sim.streams.remove(self)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._sim.errors.append(error)


class ObservedFastPathWriter(FastPathWriter):
    """The real `FastPathWriter`. It reports the tokens that it accepts, since a connection carries only their text."""

    def __init__(self, sim: Sim, *args: Any) -> None:
        super().__init__(*args)
        self._sim = sim

    def write(self, text: str, tokens: Sequence[int], behind: int, now: float | None = None) -> bool:
        sim, entry = self._sim, self._entry
        fenced = entry.attempt is not self._attempt
        sim.coverage["fenced attempt"] += fenced and self._stream.ends is not None
        if not super().write(text, tokens, behind, now):
            return False
        assert not fenced, f"{entry.rid} was given a token of a fenced attempt"
        client = sim.accept_output(entry.rid, list(tokens), text, "router" if now is None else "fast")
        assert client.stream is not None
        sim.coverage["after a failover"] += entry.redirects > entry.uncounted_migrations
        sim.coverage["after a drain"] += entry.uncounted_migrations > 0
        sim.coverage["slow client"] += client.stream.connection.flow.write_paused
        sim.coverage["client has left"] += client.stream.connection.disconnected
        return True
