"""Fetches the weights of the same rank in another group, and writes them into this rank's memory."""

from __future__ import annotations

import contextlib
import time

import msgspec
import zmq
from zmq.utils.monitor import recv_monitor_message

from sglang_kevlar.kv.replication.sockets import Network
from sglang_kevlar.kv.transport import TransportError
from sglang_kevlar.weights.layout import difference, digest, pieces, size
from sglang_kevlar.weights.protocol import (
    BeginMessage,
    CreditMessage,
    FailedMessage,
    FromSource,
    OfferMessage,
    PieceMessage,
    SentMessage,
    TakenMessage,
    ToSource,
)
from sglang_kevlar.weights.rank import source
from sglang_kevlar.weights.rank.memory import PIECE_BYTES, WeightMemory
from sglang_kevlar.weights.rank.sockets import TransferError, decode

#: Seconds until the other rank must have begun. In a pipeline, ranks get the request one after the other.
BEGIN_TIMEOUT = 60.0
#: how many pieces may be on their way at once
DEPTH = 4
#: seconds after which a transfer ends that would not be complete in time at its pace
LOOK_AFTER = 1.0

_decoder = msgspec.msgpack.Decoder(FromSource)


class WeightTarget:
    """Fetches the weights once. They must not be used meanwhile, and also not after a transfer that failed."""

    def __init__(
        self,
        memory: WeightMemory,
        network: Network,
        endpoint: str,
        ticket: str,
        timeout: float,
        answer_within: float = BEGIN_TIMEOUT,
    ) -> None:
        """``answer_within``: seconds until the other rank must have begun."""
        self._memory = memory
        self._network = network
        self._endpoint = endpoint
        self._ticket = ticket
        self._deadline = time.monotonic() + timeout
        self._answer_within = answer_within

    def fetch(self) -> int:
        """Copy the weights. Returns how many bytes they have. Raises TransferError."""
        try:
            self._socket = self._network.dial(self._endpoint)
        except TransportError as error:
            raise TransferError(str(error)) from None
        monitor = self._socket.get_monitor_socket(zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED)
        self._poller = zmq.Poller()
        for socket in (self._socket, monitor):
            self._poller.register(socket, zmq.POLLIN)
        self._monitor = monitor
        try:
            try:
                taken = self._fetch()
            finally:
                with contextlib.suppress(TransferError):
                    self._say(TakenMessage())
            return taken
        finally:
            self._socket.disable_monitor()
            self._monitor.close(linger=0)
            # ZMQ has a second to send the last message. If that is lost, the other rank ends after a timeout.
            self._socket.close(linger=1000)

    def _fetch(self) -> int:
        layout = self._memory.layout
        self._say(BeginMessage(self._ticket))
        message, _ = self._hear(self._answer_within)
        if not isinstance(message, OfferMessage):
            raise TransferError(f"{type(message).__name__} came before the layout")
        if (reason := difference(message.layout, layout)) is not None:
            raise TransferError(f"its weights do not fit: {reason}")
        sum_ = digest(layout)
        self._say(CreditMessage(DEPTH))
        began, whole, taken = time.monotonic(), size(layout), 0
        for number, piece in enumerate(pieces(layout, PIECE_BYTES)):
            message, data = self._hear(source.SILENCE)
            length = piece.end - piece.start
            if not isinstance(message, PieceMessage) or message.number != number or data is None or len(data) != length:
                raise TransferError(f"piece {number} was expected, and something else came")
            self._memory.write(piece, data)
            self._say(CreditMessage(1))
            # The digest is computed from the memory, and not from the message, so that a failed write is noticed, too.
            sum_.update(self._memory.read(piece))
            taken += length
            spent = time.monotonic() - began
            if spent > LOOK_AFTER and began + spent * whole / taken > self._deadline:
                raise TransferError(f"it would take {spent * whole / taken:.0f} s")
        message, _ = self._hear(source.SILENCE)
        if not isinstance(message, SentMessage):
            raise TransferError(f"{type(message).__name__} came after the last piece")
        if message.digest != sum_.digest():
            raise TransferError("the digests differ: what arrived is not what was sent")
        return whole

    def _hear(self, patience: float) -> tuple[FromSource, memoryview | None]:
        until = min(self._deadline, time.monotonic() + patience)
        lost = False
        while True:
            ready = dict(self._poller.poll(0 if lost else max(0, int((until - time.monotonic()) * 1000))))
            if self._socket in ready:
                message, *data = self._socket.recv_multipart(copy=False)
                said = decode(message.buffer, _decoder)
                if isinstance(said, FailedMessage):
                    raise TransferError(said.reason, said.busy)
                return said, data[0].buffer if data else None
            if self._monitor in ready:
                recv_monitor_message(self._monitor)
                lost = True
                continue  # messages from before the loss may still have to be read
            if lost:
                raise TransferError("the connection was lost, or the rank there died")
            if time.monotonic() >= until:
                late = "it took too long" if until == self._deadline else f"it said nothing for {patience:.0f} s"
                raise TransferError(late)

    def _say(self, message: ToSource) -> None:
        """Send a message without waiting, because ZMQ would wait for ever for a connection. Raises TransferError."""
        try:
            self._socket.send(msgspec.msgpack.encode(message), zmq.NOBLOCK)
        except zmq.Again:
            raise TransferError("there is no connection to the rank there") from None
