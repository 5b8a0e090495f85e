"""Injects faults into a rank, for tests with ``--allow-chaos``. Without that flag, this module is not imported.

The program `sglang_kevlar.chaos` sends commands. They make the scheduler's loop raise an error or hang, corrupt the
rank's KV or weights, or damage the frames that the rank sends to the shadow.
"""

from __future__ import annotations

import logging
import random
import threading
import time
from collections import Counter, deque
from collections.abc import Sequence
from typing import Any

import msgspec
import numpy as np
import zmq

from sglang_kevlar.chaos.protocol import (
    HARMS,
    Command,
    CommandReply,
    CorruptFramesCommand,
    CorruptKVCommand,
    CorruptWeightsCommand,
    HangCommand,
    RaiseCommand,
    ReportCommand,
)
from sglang_kevlar.core.causes import InjectedError
from sglang_kevlar.worker.interfaces import RankPlugin
from sglang_kevlar.worker.kv_pools import is_plain_pool

logger = logging.getLogger(__name__)

MAX_ORDER_BYTES = 1 << 16
#: the interval at which the idle thread checks whether it should stop
STOP_POLL_INTERVAL_MS = 100
#: how many earlier messages are kept for replays
REPLAY_HISTORY = 16
_FIRST_FRAME_FAULTS = ("truncate", "drop", "double", "swap")
_FRAME_FAULTS = (*_FIRST_FRAME_FAULTS, "replay")
_PAYLOAD_FAULTS = ("flip",)
_RAISED = "the scheduler's loop was ordered to raise (--allow-chaos)"


class RaiseReq:
    """The first rank broadcasts this, and each rank raises when it receives it."""


def _corrupt_kv(allocator: Any, fill: str) -> None:
    """Overwrite the allocated pages. The byte 0xFF is NaN in every floating-point format."""
    import torch

    from sglang_kevlar.kv.persistent.allocation import buffers_of

    pool = allocator.get_kvcache()
    if not is_plain_pool(pool):
        logger.warning("CHAOS: KV in a %s cannot be corrupted", type(pool).__name__)
        return
    pages = allocator.size // allocator.page_size + 1
    allocated = torch.ones(pages, dtype=torch.bool, device=allocator.device)
    allocated[0] = allocated[allocator.free_pages] = False
    for buffer in buffers_of(pool):
        by_page = buffer[: len(buffer) // pages * pages].view(pages, -1)
        if fill == "nan":
            by_page.view(torch.uint8)[allocated] = 0xFF
        else:
            values = by_page[allocated].float()
            # Not the global generator: the ranks of a replica sample the same tokens only while theirs are in step.
            noise = torch.randn(values.shape, generator=torch.Generator()).to(values.device)
            by_page[allocated] = (noise * values.std()).to(buffer.dtype)


def _corrupt_weights(model: Any) -> None:
    matrices = [each for name, each in model.named_parameters() if name.endswith(("down_proj.weight", "w2_weight"))]
    if not matrices:
        logger.warning("CHAOS: the weights of a %s cannot be corrupted", type(model).__name__)
        return
    matrices[len(matrices) // 3].data.zero_()


class FaultInjectionServer:
    """Receives commands in its own thread. The scheduler's thread and the shadow's sender thread execute them."""

    def __init__(self, endpoint: str) -> None:
        self.frames = FrameFaults()
        #: messages that the first rank has yet to send to all ranks
        self.broadcasts: list[RaiseReq] = []
        self._decoder = msgspec.json.Decoder(Command)
        #: The newest command for the scheduler's loop. It replaces an earlier one that was not executed yet.
        self._waiting: RaiseCommand | HangCommand | CorruptKVCommand | CorruptWeightsCommand | None = None
        self._socket: zmq.Socket[bytes] = zmq.Context.instance().socket(zmq.REP)
        self._socket.setsockopt(zmq.LINGER, 0)
        self._socket.setsockopt(zmq.MAXMSGSIZE, MAX_ORDER_BYTES)
        self._socket.bind(endpoint)
        self._stopping = False
        self._thread = threading.Thread(target=self._run, name="kevlar-chaos", daemon=True)
        self._thread.start()

    def stop(self) -> None:
        self._stopping = True
        self._thread.join()

    def obey(self, scheduler: Any = None) -> None:
        """Execute the pending command. The scheduler's loop calls this in each iteration."""
        order, self._waiting = self._waiting, None
        if isinstance(order, RaiseCommand) and order.on_all_ranks:
            self.broadcasts.append(RaiseReq())
            scheduler.is_quiet = False
        elif isinstance(order, RaiseCommand):
            raise InjectedError(_RAISED)
        if isinstance(order, HangCommand):
            time.sleep(order.seconds)
        if isinstance(order, CorruptKVCommand):
            _corrupt_kv(scheduler.token_to_kv_pool_allocator, order.fill)
        if isinstance(order, CorruptWeightsCommand):
            _corrupt_weights(scheduler.tp_worker.model_runner.model)

    def _run(self) -> None:
        while not self._stopping:
            if not self._socket.poll(STOP_POLL_INTERVAL_MS):
                continue
            message = b"".join(self._socket.recv_multipart())
            try:
                error = ""
                self._take(self._decoder.decode(message))
            except msgspec.MsgspecError as problem:
                error = f"not an order: {problem}"
            harmed, to_harm = self.frames.account()
            self._socket.send(msgspec.json.encode(CommandReply(error=error, harmed=harmed, to_harm=to_harm)))
        self._socket.close()

    def _take(self, order: Command) -> None:
        if isinstance(order, ReportCommand):
            return
        logger.warning("CHAOS: ordered: %s", msgspec.json.encode(order).decode())
        if isinstance(order, CorruptFramesCommand):
            self.frames.begin(order)
        else:
            self._waiting = order


class FaultInjectionPlugin(RankPlugin):
    """Lets the scheduler's loop execute the commands that a `FaultInjectionServer` has received."""

    def __init__(self, server: FaultInjectionServer) -> None:
        self._server = server

    def start(self, scheduler: Any) -> bool:
        self._scheduler = scheduler
        return True

    def before_step(self) -> None:
        self._server.obey(self._scheduler)

    def has_pending_work(self) -> bool:
        return bool(self._server.broadcasts)

    def own_messages(self) -> list[Any]:
        return [self._server.broadcasts.pop()] if self._server.broadcasts else []

    def before_messages(self, messages: list[Any]) -> None:
        if any(isinstance(message, RaiseReq) for message in messages):
            raise InjectedError(_RAISED)

    def close(self) -> None:
        self._server.stop()


class FrameFaults:
    """Damages as many of the frames that a rank sends to the shadow as a command asks for, and passes on the rest.

    The sender's thread calls `flip` and `frames`; the thread of `FaultInjectionServer` calls the other methods.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._left = 0
        self._harm = "any"
        self._random = random.Random(0)
        self._harmed: Counter[str] = Counter()
        #: the last messages sent, including those of earlier sessions, for replays
        self._sent: deque[list[bytes]] = deque(maxlen=REPLAY_HISTORY)
        #: a message that is held back until the next one is sent
        self._held: list[bytes] | None = None

    def begin(self, order: CorruptFramesCommand) -> None:
        with self._lock:
            self._left, self._harm, self._random = order.count, order.harm, random.Random(order.seed)

    def account(self) -> tuple[dict[str, int], int]:
        with self._lock:
            return dict(self._harmed), self._left

    def flip(self, data: np.ndarray) -> None:
        """Flip one bit of KV. The checksums are computed already, so the receiver can detect it."""
        harm, where = self._draw(_PAYLOAD_FAULTS)
        if harm:
            bit = int(where * data.size * 8)
            data.reshape(-1)[bit // 8] ^= 1 << bit % 8

    def frames(self, parts: Sequence[bytes | memoryview]) -> list[list[bytes]]:
        """The messages to send instead of this one: it may be truncated, dropped, duplicated or reordered."""
        message = [bytes(part) for part in parts]
        sent = self._in_place_of(message)
        self._sent.append(message)
        return sent

    def _in_place_of(self, message: list[bytes]) -> list[list[bytes]]:
        if self._held is not None:
            held, self._held = self._held, None
            return [message, held]
        harm, where = self._draw(_FRAME_FAULTS if self._sent else _FIRST_FRAME_FAULTS)
        if harm == "truncate":
            return [[message[0][: int(where * len(message[0]))], *message[1:]]]
        if harm == "drop":
            return []
        if harm == "double":
            return [message, message]
        if harm == "replay":
            return [message, self._sent[int(where * len(self._sent))]]
        if harm == "swap":
            self._held = message
            return []
        return [message]

    def _draw(self, possible: tuple[str, ...]) -> tuple[str, float]:
        """The fault to inject into this message ("" for none), and its relative position in the message (0 to 1)."""
        with self._lock:
            if not self._left:
                return "", 0.0
            harm = self._random.choice(HARMS) if self._harm == "any" else self._harm
            if harm not in possible:
                return "", 0.0  # this fault applies to another type of message
            self._left -= 1
            self._harmed[harm] += 1
            where = self._random.random()
        logger.warning("CHAOS: injected a fault into a shadow frame: %s", harm)
        return harm, where
