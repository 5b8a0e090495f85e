"""Fetches the weights of the same rank in another group, and writes them into this rank's memory."""

from __future__ import annotations

import contextlib
from dataclasses import dataclass

import msgspec
import zmq
from zmq.utils.monitor import recv_monitor_message

from sglang_kevlar.core import clock
from sglang_kevlar.core.weights_name import may_be_same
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

#: How long to wait for the source's first reply. In a pipeline, the ranks get the request one after another.
BEGIN_TIMEOUT_S = 60.0
#: the initial credit
MAX_PIECES_IN_FLIGHT = 4
#: from this time on, a transfer is aborted if it would miss its deadline at its current rate
PACE_CHECK_AFTER_S = 1.0

_decoder = msgspec.msgpack.Decoder(FromSource)


@dataclass(eq=False)
class WeightTarget:
    """Fetches the weights once. They must not be used during the transfer, nor after a failed one."""

    memory: WeightMemory
    network: Network
    endpoint: str
    ticket: str
    #: seconds for the whole transfer, and for the first reply
    timeout: float
    begin_timeout_s: float = BEGIN_TIMEOUT_S
    #: the id that the weights must have, if any; after `fetch`, the id that they have
    weights_id: str = ""

    def __post_init__(self) -> None:
        self._deadline = clock.monotonic() + self.timeout

    def fetch(self) -> int:
        """Copy the weights. Returns how many bytes they have. Raises TransferError."""
        try:
            self._socket = self.network.dial(self.endpoint)
        except TransportError as error:
            raise TransferError(str(error)) from None
        self._monitor = self._socket.get_monitor_socket(zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED)
        self._poller = zmq.Poller()
        for socket in (self._socket, self._monitor):
            self._poller.register(socket, zmq.POLLIN)
        try:
            try:
                return self._fetch()
            finally:
                with contextlib.suppress(TransferError):
                    self._say(TakenMessage())
        finally:
            self._socket.disable_monitor()
            self._monitor.close(linger=0)
            # ZMQ has a second to send the last message. If that is lost, the other rank ends after a timeout.
            self._socket.close(linger=1000)

    def _fetch(self) -> int:
        layout = self.memory.layout
        self._say(BeginMessage(self.ticket))
        message, _ = self._receive(self.begin_timeout_s)
        if not isinstance(message, OfferMessage):
            raise TransferError(f"{type(message).__name__} came before the layout")
        if (reason := difference(message.layout, layout)) is not None:
            raise TransferError(f"its weights do not fit: {reason}")
        if not may_be_same(message.weights_id, self.weights_id):
            raise TransferError("its weights are not those in the model's files")
        self.weights_id = message.weights_id or self.weights_id
        hasher = digest(layout)
        self._say(CreditMessage(MAX_PIECES_IN_FLIGHT))
        began, whole, taken = clock.monotonic(), size(layout), 0
        for number, piece in enumerate(pieces(layout, PIECE_BYTES)):
            message, data = self._receive(source.MESSAGE_TIMEOUT_S)
            length = piece.end - piece.start
            if not isinstance(message, PieceMessage) or message.number != number or data is None or len(data) != length:
                raise TransferError(f"expected piece {number}, but received another message")
            self.memory.write(piece, data)
            self._say(CreditMessage(1))
            # The digest is computed from the memory, and not from the message, so that a failed write is noticed, too.
            hasher.update(self.memory.read(piece))
            taken += length
            spent = clock.monotonic() - began
            if spent > PACE_CHECK_AFTER_S and began + spent * whole / taken > self._deadline:
                raise TransferError(f"it would take {spent * whole / taken:.0f} s")
        message, _ = self._receive(source.MESSAGE_TIMEOUT_S)
        if not isinstance(message, SentMessage):
            raise TransferError(f"{type(message).__name__} came after the last piece")
        if message.digest != hasher.digest():
            raise TransferError("the digests differ: what arrived is not what was sent")
        return whole

    def _receive(self, timeout_s: float) -> tuple[FromSource, memoryview | None]:
        until = min(self._deadline, clock.monotonic() + timeout_s)
        lost = False
        while True:
            ready = dict(self._poller.poll(0 if lost else max(0, int((until - clock.monotonic()) * 1000))))
            if self._socket in ready:
                message, *data = self._socket.recv_multipart(copy=False)
                decoded = decode(message.buffer, _decoder)
                if isinstance(decoded, FailedMessage):
                    raise TransferError(decoded.reason, decoded.busy)
                return decoded, data[0].buffer if data else None
            if self._monitor in ready:
                recv_monitor_message(self._monitor)
                lost = True
                continue  # messages from before the loss may still have to be read
            if lost:
                raise TransferError("the connection was lost, or the source rank crashed")
            if clock.monotonic() >= until:
                late = "it took too long" if until == self._deadline else f"it said nothing for {timeout_s:.0f} s"
                raise TransferError(late)

    def _say(self, message: ToSource) -> None:
        """Send without blocking, because ZMQ would wait forever for a connection. Raises TransferError."""
        try:
            self._socket.send(msgspec.msgpack.encode(message), zmq.NOBLOCK)
        except zmq.Again:
            raise TransferError("there is no connection to the source rank") from None
