"""Sends a rank's weights to a peer rank from a background thread, while the rank keeps serving."""

from __future__ import annotations

import logging
import math
import threading
from collections.abc import Callable

import msgspec
import zmq

from sglang_kevlar.core import clock
from sglang_kevlar.weights.layout import digest, pieces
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
from sglang_kevlar.weights.rank.memory import PIECE_BYTES, NotCopyableError, WeightMemory
from sglang_kevlar.weights.rank.sockets import TransferError, close, decode

logger = logging.getLogger(__name__)

#: the longest wait for the peer's next message during a transfer
MESSAGE_TIMEOUT_S = 10.0
#: How often the thread checks whether `stop` was called: during a transfer, and between transfers.
_POLL_INTERVAL_MS, _IDLE_POLL_INTERVAL_MS = 50, 500

_decoder = msgspec.msgpack.Decoder(ToSource)


class WeightSource:
    """Serves the weights to one rank at a time. Call `stop` before anything changes the weights."""

    def __init__(
        self,
        weights: Callable[[], WeightMemory],
        socket: zmq.Socket[bytes],
        endpoint: str,
        ticket: str,
        weights_id: str = "",
    ) -> None:
        """``weights`` is called for each transfer, and may raise NotCopyableError. Peers must present ``ticket``."""
        self.endpoint = endpoint
        self._weights: Callable[[], WeightMemory] | None = weights
        self._socket = socket
        self._ticket = ticket
        self._weights_id = weights_id
        #: held while the weights are read
        self._reading = threading.Lock()
        self._stopped: TransferError | None = None
        #: the address of the rank that fetches the weights, or None before it has asked
        self._peer: bytes | None = None
        self._thread = threading.Thread(target=self._run, name="weights", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self, reason: str, busy: bool = False) -> None:
        """Stop reading the weights. When this returns, they are not read any more. It waits for one piece at most.

        ``busy`` is explained at `FailedMessage`.
        """
        with self._reading:
            if self._stopped is None:
                self._stopped = TransferError(reason, busy)
        # Drop the reference: an update may allocate new tensors, and both sets may not fit into memory.
        self._weights = None

    def _run(self) -> None:
        try:
            while self._stopped is None:
                self._serve()
        except Exception:
            logger.exception("sending weights failed")
            self._say(FailedMessage("internal error on the source rank; see its log"))
        finally:
            self.stop("the transfer is over")
            close(self._socket, self.endpoint)

    def _serve(self) -> None:
        self._peer = None
        try:
            while not isinstance(self._receive(math.inf), BeginMessage):
                pass
            weights = self._weights
            self._raise_if_stopped()
            assert weights is not None
            self._send(weights())
        except (TransferError, NotCopyableError) as error:
            if self._peer is not None:
                logger.warning("sending weights failed: %s", error)
                self._say(FailedMessage(str(error), isinstance(error, TransferError) and error.busy))

    def _send(self, memory: WeightMemory) -> None:
        self._say(OfferMessage(memory.layout, self._weights_id))
        hasher = digest(memory.layout)
        credit = 0
        for number, piece in enumerate(pieces(memory.layout, PIECE_BYTES)):
            while credit == 0:
                credit += self._credit()
            with self._reading:
                self._raise_if_stopped()
                # Copied, because ZMQ's thread reads the message later, when the weights may have changed.
                data = memory.read(piece).copy()
            credit -= 1
            hasher.update(data)
            self._say(PieceMessage(number), data.data)
        self._raise_if_stopped()
        self._say(SentMessage(hasher.digest()))
        # All weights were read, so they may change from now on.
        while not isinstance(self._receive(MESSAGE_TIMEOUT_S, stoppable=False), TakenMessage):
            pass  # the other messages grant credit, which is not needed any more

    def _credit(self) -> int:
        """Wait until the other rank can take more. Returns how many pieces it can take."""
        message = self._receive(MESSAGE_TIMEOUT_S)
        if isinstance(message, TakenMessage):
            raise TransferError("the other rank gave up")
        return message.pieces if isinstance(message, CreditMessage) and message.pieces > 0 else 0

    def _receive(self, timeout_s: float, stoppable: bool = True) -> ToSource:
        """The next message from the peer that presented the ticket. Other peers are refused."""
        deadline = clock.monotonic() + timeout_s
        while True:
            if stoppable:
                self._raise_if_stopped()
            if not self._socket.poll(_IDLE_POLL_INTERVAL_MS if self._peer is None else _POLL_INTERVAL_MS):
                if clock.monotonic() > deadline:
                    raise TransferError(f"the target rank sent nothing for {max(timeout_s, 0):.0f} s")
                continue
            sender, *frames = self._socket.recv_multipart()
            if len(frames) != 1:
                continue
            if self._peer is not None and sender != self._peer:
                refusal = FailedMessage("the source is sending its weights to another rank", busy=True)
                self._socket.send_multipart([sender, msgspec.msgpack.encode(refusal)], zmq.NOBLOCK)
                continue
            message = decode(frames[0], _decoder)
            if self._peer is None:
                if not isinstance(message, BeginMessage) or message.ticket != self._ticket:
                    self._socket.send_multipart(
                        [sender, msgspec.msgpack.encode(FailedMessage("there is no such transfer"))]
                    )
                    continue
                self._peer = sender
            return message

    def _raise_if_stopped(self) -> None:
        if self._stopped is not None:
            # Raise a new error each time, because a stored traceback would keep the weights alive.
            raise TransferError(str(self._stopped), self._stopped.busy)

    def _say(self, message: FromSource, data: memoryview | None = None) -> None:
        if self._peer is None:
            return
        frames: list[bytes | memoryview] = [self._peer, msgspec.msgpack.encode(message)]
        if data is not None:
            frames.append(data)
        self._socket.send_multipart(frames, zmq.NOBLOCK, copy=data is None)
