"""Makes a rank fail on purpose, for tests with ``--allow-chaos``. Without that flag, this module is not imported.

The program `sglang_kevlar.chaos` sends orders. They can make the scheduler's loop raise an error or sleep, and can
damage the rank's KV, or what the rank sends to the shadow.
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
    CorruptOrder,
    HarmFramesOrder,
    Obeyed,
    Order,
    RaiseOrder,
    ReportOrder,
    SleepOrder,
)
from sglang_kevlar.worker.interfaces import RankPlugin
from sglang_kevlar.worker.kv_pools import is_plain_pool

logger = logging.getLogger(__name__)

MAX_ORDER_BYTES = 1 << 16
#: While no order comes, the thread checks after each of these milliseconds whether it should stop.
STOP_POLL = 100
#: how many earlier messages are kept, so that they can be sent again
REMEMBERED = 16
_OF_THE_FIRST = ("truncate", "drop", "double", "swap")
_OF_FRAMES = (*_OF_THE_FIRST, "replay")
_OF_WINDOWS = ("flip",)


class InjectedError(Exception):
    """The scheduler's loop raises this when it is ordered to."""


def _corrupt(allocator: Any) -> None:
    """Fill the allocated pages with bytes that are NaN in every floating-point format."""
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
        buffer[: len(buffer) // pages * pages].view(torch.uint8).view(pages, -1)[allocated] = 0xFF


class FaultInjectionServer:
    """Receives orders in a thread of its own. The scheduler's thread and the shadow's thread then carry them out."""

    def __init__(self, endpoint: str) -> None:
        self.frames = FrameFaults()
        self._decoder = msgspec.json.Decoder(Order)
        #: The newest order for the scheduler's loop. It replaces an earlier one that was not carried out yet.
        self._waiting: RaiseOrder | SleepOrder | CorruptOrder | None = None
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

    def obey(self, allocator: Any = None) -> None:
        """Carry out the order for the scheduler's loop, which calls this in each turn with its KV allocator."""
        order, self._waiting = self._waiting, None
        if isinstance(order, RaiseOrder):
            raise InjectedError("the scheduler's loop was ordered to raise (--allow-chaos)")
        if isinstance(order, SleepOrder):
            time.sleep(order.seconds)
        if isinstance(order, CorruptOrder):
            _corrupt(allocator)

    def _run(self) -> None:
        while not self._stopping:
            if not self._socket.poll(STOP_POLL):
                continue
            message = b"".join(self._socket.recv_multipart())
            try:
                error = ""
                self._take(self._decoder.decode(message))
            except msgspec.MsgspecError as problem:
                error = f"not an order: {problem}"
            harmed, to_harm = self.frames.account()
            self._socket.send(msgspec.json.encode(Obeyed(error=error, harmed=harmed, to_harm=to_harm)))
        self._socket.close()

    def _take(self, order: Order) -> None:
        if isinstance(order, ReportOrder):
            return
        logger.warning("CHAOS: ordered: %s", msgspec.json.encode(order).decode())
        if isinstance(order, HarmFramesOrder):
            self.frames.begin(order)
        else:
            self._waiting = order


class FaultInjectionPlugin(RankPlugin):
    """Lets the scheduler's loop carry out the orders that a `FaultInjectionServer` has received."""

    def __init__(self, server: FaultInjectionServer) -> None:
        self._server = server

    def start(self, scheduler: Any) -> bool:
        self._scheduler = scheduler
        return True

    def before_step(self) -> None:
        self._server.obey(self._scheduler.token_to_kv_pool_allocator)

    def close(self) -> None:
        self._server.stop()


class FrameFaults:
    """Damages what a rank sends to the shadow, as long as it is ordered to. Otherwise it passes everything on.

    The shadow's thread calls `flip` and `frames`, and the thread of `FaultInjectionServer` calls the other methods.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._left = 0
        self._harm = "any"
        self._chance = random.Random(0)
        self._harmed: Counter[str] = Counter()
        #: the last messages that were sent, also in earlier sessions, to be sent again
        self._sent: deque[list[bytes]] = deque(maxlen=REMEMBERED)
        #: one that is to be sent behind the next one
        self._held: list[bytes] | None = None

    def begin(self, order: HarmFramesOrder) -> None:
        with self._lock:
            self._left, self._harm, self._chance = order.count, order.harm, random.Random(order.seed)

    def account(self) -> tuple[dict[str, int], int]:
        with self._lock:
            return dict(self._harmed), self._left

    def flip(self, data: np.ndarray) -> None:
        """Change a bit of KV. Its checksums are computed already, so the receiver can notice that."""
        harm, where = self._draw(_OF_WINDOWS)
        if harm:
            bit = int(where * data.size * 8)
            data.reshape(-1)[bit // 8] ^= 1 << bit % 8

    def frames(self, parts: Sequence[bytes | memoryview]) -> list[list[bytes]]:
        """The messages to send in place of this one: damaged, none, or with others."""
        message = [bytes(part) for part in parts]
        sent = self._in_place_of(message)
        self._sent.append(message)
        return sent

    def _in_place_of(self, message: list[bytes]) -> list[list[bytes]]:
        if self._held is not None:
            held, self._held = self._held, None
            return [message, held]
        harm, where = self._draw(_OF_FRAMES if self._sent else _OF_THE_FIRST)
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
        """Which damage to do to this message, and at which place in it (0 to 1). The damage is "" if there is none."""
        with self._lock:
            if not self._left:
                return "", 0.0
            harm = self._chance.choice(HARMS) if self._harm == "any" else self._harm
            if harm not in possible:
                return "", 0.0  # another kind of message has to come for this damage
            self._left -= 1
            self._harmed[harm] += 1
            where = self._chance.random()
        logger.warning("CHAOS: harm to a frame of the shadow: %s", harm)
        return harm, where
