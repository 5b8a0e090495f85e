"""The channel to a group of this host: two sockets."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections.abc import Iterable, Iterator
from typing import Any

import zmq
from sglang.srt.managers import io_struct
from sglang.srt.managers.load_snapshot import LoadSnapshot

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.core import clock
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_source import Channel, ChannelFullError, Place
from sglang_kevlar.runtime.monitor.loads import LoadFile

#: how many messages a group may leave unread before it counts as unable to read
SEND_HWM = 65_536
#: how long a ready group has to connect; it retries every 10 ms
CONNECT_TIMEOUT_S = 10.0
CONNECT_POLL_INTERVAL_S = 0.002
#: a plain integer, because an operation on ZMQ's enum takes as long as the query of the socket
_POLLIN = int(zmq.POLLIN)


class EpochSockets:
    """Binds the sockets that SGLang's scheduler and detokenizer connect to.

    Their addresses contain the epoch, so processes of another epoch cannot connect. Raises ZMQError.
    """

    def __init__(self, context: zmq.Context[zmq.Socket[bytes]], paths: Paths, group: int, epoch: int) -> None:
        self.epoch = epoch
        self._files = [paths.outputs(group, epoch), paths.requests(group, epoch)]
        self.outputs = context.socket(zmq.PULL)
        self.outputs.setsockopt(zmq.RCVHWM, 0)
        self.requests = context.socket(zmq.PUSH)
        self.requests.setsockopt(zmq.SNDHWM, SEND_HWM)
        self.requests.setsockopt(zmq.LINGER, 0)
        try:
            for socket, file in zip((self.outputs, self.requests), self._files, strict=True):
                socket.bind(file)
        except zmq.ZMQError:
            self.close()
            raise

    def close(self) -> None:
        self.outputs.close(linger=0)
        self.requests.close(linger=0)
        for endpoint in self._files:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(endpoint.removeprefix("ipc://"))


class GroupChannel(Channel):
    """A channel to a group of this host."""

    def __init__(
        self,
        sockets: EpochSockets,
        lifecycle: GroupLifecycle,
        place: Place,
        load: LoadFile,
        assigns_shadow: bool = True,
    ) -> None:
        super().__init__(lifecycle, place)
        self._load = load
        self._assigns_shadow = assigns_shadow
        self._sockets = sockets
        self._outputs, self._requests = sockets.outputs, sockets.requests
        # The sockets of `zmq.asyncio` would take several times as long per message.
        self._readable = asyncio.Event()
        self._loop = asyncio.get_running_loop()
        self._loop.add_reader(self._outputs.FD, self._on_readable)
        #: True inside `sending_together`
        self.is_batching = False
        #: the messages that wait for the next loop iteration, or for a message that is sent on its own
        self._batch: list[Any] = []

    def assigns_shadow(self) -> bool:
        return self._assigns_shadow

    async def connected(self) -> bool:
        deadline = clock.monotonic() + CONNECT_TIMEOUT_S
        while not self.closed and not self._requests.poll(0, zmq.POLLOUT):
            if clock.monotonic() > deadline:
                return False
            await asyncio.sleep(CONNECT_POLL_INTERVAL_S)
        return not self.closed

    def send(self, message: Any) -> None:
        if self.closed:
            return
        try:
            if not self.is_batching:
                if self._batch:
                    self._send_batch()
                io_struct.sock_send(self._requests, message, zmq.NOBLOCK)
            elif self._batch:
                self._batch.append(message)
            elif self._requests.poll(0, zmq.POLLOUT):
                self._batch.append(message)
                self._loop.call_soon(self._send_batch)
            else:
                raise zmq.Again
        except zmq.Again:
            raise ChannelFullError(f"worker group {self.group} (epoch {self.epoch}) does not read its input") from None

    def _send_batch(self) -> None:
        """Send the waiting messages as the parts of one ZMQ message, which a scheduler finds all at once."""
        batch = self._batch
        self._batch = []
        if self.closed:
            return
        # The socket was writable, so it refuses only if the scheduler has exited since.
        with contextlib.suppress(zmq.Again):
            for part, message in enumerate(batch, 1):
                more = zmq.SNDMORE if part < len(batch) else 0
                io_struct.sock_send(self._requests, message, zmq.NOBLOCK | more)

    def _has_message(self) -> bool:
        return bool(int(self._outputs.get(zmq.EVENTS)) & _POLLIN)

    def _on_readable(self) -> None:
        """ZMQ's descriptor also becomes readable without a message, and stays so until ``EVENTS`` is read."""
        if self._has_message():
            self._readable.set()

    async def arrival(self) -> None:
        while not self.closed and not self._has_message():
            self._readable.clear()
            await self._readable.wait()

    def take(self) -> Any:
        return io_struct.sock_recv(self._outputs, zmq.NOBLOCK)

    def take_all(self) -> list[Any]:
        arrived = []
        while self._has_message():
            arrived.append(self.take())
        return arrived

    def load(self) -> LoadSnapshot | None:
        return None if self.closed else self._load.read()

    def close(self) -> None:
        if self.closed:
            return
        self.closed = True
        self._readable.set()
        self._loop.remove_reader(self._outputs.FD)
        self._load.close()
        self._sockets.close()


@contextlib.contextmanager
def sending_together(channels: Iterable[Channel]) -> Iterator[None]:
    """Send each group of this host one message with all that such blocks have for it in this loop iteration.

    The group can then prefill those requests together, and the threads of ZMQ on both sides wake up only once.
    """
    local = [channel for channel in channels if isinstance(channel, GroupChannel)]
    for channel in local:
        channel.is_batching = True
    try:
        yield
    finally:
        for channel in local:
            channel.is_batching = False
