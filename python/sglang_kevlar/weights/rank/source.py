"""Sends a rank's weights to another rank, from a thread, while the rank goes on serving."""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable

import msgspec
import zmq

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

#: seconds within which each further message of the other rank must come
SILENCE = 10.0
#: Milliseconds between two looks at whether `stop` was called, during a transfer and before it.
_TICK, _IDLE_TICK = 50, 500

_decoder = msgspec.msgpack.Decoder(ToSource)


class WeightSource:
    """Sends the weights to one rank after the other, until `stop`. Whoever may change them calls that before."""

    def __init__(
        self, weights: Callable[[], WeightMemory], socket: zmq.Socket[bytes], endpoint: str, ticket: str
    ) -> None:
        """``weights`` is called for each rank that comes, and may raise NotCopyableError."""
        self.endpoint = endpoint
        self._weights: Callable[[], WeightMemory] | None = weights
        self._socket = socket
        self._ticket = ticket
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
        # An update may make new tensors, and there may be no room for both.
        self._weights = None

    def _run(self) -> None:
        try:
            while self._stopped is None:
                self._serve()
        except Exception:
            logger.exception("sending weights failed")
            self._say(FailedMessage("an internal error there; its log says which"))
        finally:
            self.stop("the transfer is over")
            close(self._socket, self.endpoint)

    def _serve(self) -> None:
        self._peer = None
        try:
            while not isinstance(self._hear(math.inf), BeginMessage):
                pass
            weights = self._weights
            self._check()
            assert weights is not None
            self._send(weights())
        except (TransferError, NotCopyableError) as error:
            if self._peer is not None:
                logger.warning("sending weights failed: %s", error)
                self._say(FailedMessage(str(error), isinstance(error, TransferError) and error.busy))

    def _send(self, memory: WeightMemory) -> None:
        self._say(OfferMessage(memory.layout))
        sum_ = digest(memory.layout)
        credit = 0
        for number, piece in enumerate(pieces(memory.layout, PIECE_BYTES)):
            while credit == 0:
                credit += self._credit()
            with self._reading:
                self._check()
                # Copied, because ZMQ's thread reads the message later, when the weights may have changed.
                data = memory.read(piece).copy()
            credit -= 1
            sum_.update(data)
            self._say(PieceMessage(number), data.data)
        self._check()
        self._say(SentMessage(sum_.digest()))
        # All weights were read, so they may change from now on.
        while not isinstance(self._hear(SILENCE, stoppable=False), TakenMessage):
            pass  # the other messages grant credit, which is not needed any more

    def _credit(self) -> int:
        """Wait until the other rank can take more. Returns how many pieces it can take."""
        message = self._hear(SILENCE)
        if isinstance(message, TakenMessage):
            raise TransferError("the other rank gave up")
        return message.pieces if isinstance(message, CreditMessage) and message.pieces > 0 else 0

    def _hear(self, patience: float, stoppable: bool = True) -> ToSource:
        """The next message of the rank that has shown the right ticket. Others are refused."""
        deadline = time.monotonic() + patience
        while True:
            if stoppable:
                self._check()
            if not self._socket.poll(_IDLE_TICK if self._peer is None else _TICK):
                if time.monotonic() > deadline:
                    raise TransferError(f"the other rank said nothing for {max(patience, 0):.0f} s")
                continue
            sender, *frames = self._socket.recv_multipart()
            if len(frames) != 1:
                continue
            if self._peer is not None and sender != self._peer:
                refusal = FailedMessage("it is sending them to another rank", busy=True)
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

    def _check(self) -> None:
        if self._stopped is not None:
            # A new error each time, for its traceback leads to the memory.
            raise TransferError(str(self._stopped), self._stopped.busy)

    def _say(self, message: FromSource, data: memoryview | None = None) -> None:
        if self._peer is None:
            return
        frames: list[bytes | memoryview] = [self._peer, msgspec.msgpack.encode(message)]
        if data is not None:
            frames.append(data)
        self._socket.send_multipart(frames, zmq.NOBLOCK, copy=data is None)
