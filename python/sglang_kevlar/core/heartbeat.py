"""The heartbeat page: one small file per process and epoch, mapped by its writer and by the frontend.

A writer stores a few words into shared memory, so the loop of a scheduler can do it at every step. A reader reads the
sequence number before and after the rest; it is odd during a write. When the two differ, the reader tries again, and so
never judges half a write.

Times are nanoseconds of CLOCK_MONOTONIC, which all processes of a host share, and which no one can set.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from enum import IntEnum

import msgspec

PAGE_SIZE = 4096
MAGIC = 0x4B45564C
#: magic, sequence, and the fields of `Heartbeat`
LAYOUT = struct.Struct("<IIIIQQQd?d?")
WAITS_FOR_DEVICE_OFFSET = struct.calcsize("<IIIIQQQd")
#: The `LastBatches` of a rank: whether there is one, and its five values. It is read only when the rank has failed.
BATCHES_LAYOUT, BATCHES_OFFSET = struct.Struct("<?IIII?"), 256
#: The `FailureFacts` of a rank's exception: their length in bytes, and then the facts as msgpack.
FACTS_LAYOUT, FACTS_OFFSET = struct.Struct("<H"), 512


class Phase(IntEnum):
    STARTING = 0  # imports, weights, graph capture: only start_timeout limits this phase
    IDLE = 1  # a scheduler's loop finds nothing to do; it writes a beat every iteration, and sleeps a second at most
    FORWARD = 2  # from the start of run_batch until its result is processed; `tokens` is the size of the batch
    CONTROL = 3  # a control request (weight update, flush, LoRA load): its deadline is twice control_timeout
    DETOKENIZE = 4
    WAITING = 5  # until another process sends something: this phase has no deadline
    LISTENING = 6  # as IDLE, but this process waits for no other one: its loop runs whatever they do


class Heartbeat(msgspec.Struct, frozen=True):
    phase: Phase
    tokens: int
    phase_start_ns: int
    beat_ns: int
    steps: int
    #: how long such a forward pass takes at most, for its deadline (`worker.pass_times`); 0 if unknown, and otherwise
    usual_s: float = 0.0
    #: whether the process does nothing but wait for its GPU. CUDA spins meanwhile, so CPU time proves no progress.
    waits_for_device: bool = False
    #: a closer estimate than ``usual_s``, for a stall; 0 if there is none, and inf if the phase cannot stall
    expected_s: float = 0.0
    #: whether this `Phase.FORWARD` takes in new requests and forms their batch, so that no pass of theirs runs yet
    is_scheduling: bool = False

    @property
    def since_ns(self) -> int:
        """When the current phase began. An idle loop begins anew at every iteration."""
        return self.beat_ns if self.phase in (Phase.IDLE, Phase.LISTENING) else self.phase_start_ns


def unpack(data: bytes) -> tuple[int, Heartbeat] | None:
    """``(sequence, heartbeat)``, or None when nobody has written the page yet or it is no heartbeat page."""
    magic, sequence, phase, *others = LAYOUT.unpack_from(data)
    if magic != MAGIC or phase not in Phase._value2member_map_:
        return None
    return sequence, Heartbeat(Phase(phase), *others)


class CpuTime(msgspec.Struct, frozen=True):
    """The CPU time of a process since its start, in seconds."""

    run: float
    #: by thread ID: how long the thread was ready to run but had no CPU
    waits: Mapping[int, float] = {}


class Observation(msgspec.Struct, frozen=True):
    """One poll of all processes of an epoch."""

    beats: Mapping[str, Heartbeat]
    #: names of stopped processes (/proc state T)
    stopped: frozenset[str] = frozenset()
    #: new samples, for processes that have been in one phase for long
    cpu: Mapping[str, CpuTime] = {}
    #: names of processes that a debugger has stopped (/proc state t)
    traced: frozenset[str] = frozenset()
    #: for stopped processes, a number that stays the same until the process runs again
    runs: Mapping[str, int] = {}
    #: whether a process of the launch runs a compiler; only known once a phase `may_wait_for_compiler`
    compiling: bool = False
