"""A process is killed while it writes to GPU memory. The next process finds what the GPU had written by then.

This process holds the memory's descriptors, and uses neither the GPU nor its memory. It prints the result as JSON.
"""

from __future__ import annotations

import json
import os
import select
import signal
import sys
import tempfile
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch

from sglang_kevlar.kv.persistent.device_memory import DeviceTensors
from sglang_kevlar.runtime.processes.persistent_memory import DescriptorKeeper

SLOTS, ROW = 512, 4096
#: The writer has synchronized the slots below WRITTEN, and has only queued the writes from there up to QUEUED.
WRITTEN, QUEUED = 300, 400
#: seconds in which a write of a dead process would show
LATE = 2.0


def value(slot: int) -> int:
    return slot % 250 + 1


def memory(keeper: str) -> torch.Tensor:
    return DeviceTensors(keeper, "test", on_new=lambda: None).take((SLOTS, ROW), torch.uint8)


def write(keeper: str, _: int) -> None:
    slots = memory(keeper)
    for slot in range(QUEUED):
        slots[slot] = value(slot)
        if slot == WRITTEN - 1:
            torch.cuda.synchronize()
            torch.cuda._sleep(2_000_000_000)  # a second, so that the other writes are late
    os.kill(os.getpid(), signal.SIGKILL)


def read(keeper: str, pipe: int) -> None:
    slots = memory(keeper)
    found = [slots.amin(1).tolist()]
    time.sleep(LATE)
    found.append(slots.amin(1).tolist())
    with open(pipe, "w") as said:
        json.dump(found, said)


def process(role: Callable[[str, int], None], keeper: str) -> tuple[int, Any]:
    """Run ``role`` in a child process. Returns the child's exit status and output."""
    reads, writes = os.pipe()
    pid = os.fork()
    if not pid:
        try:
            role(keeper, writes)
        finally:
            sys.stderr.flush()
            os._exit(0)
    os.close(writes)
    with open(reads) as pipe:
        said = pipe.read()
    return os.waitpid(pid, 0)[1], json.loads(said or "null")


def main() -> None:
    with tempfile.TemporaryDirectory() as directory:
        path = str(Path(directory, "keeper"))
        keeper = DescriptorKeeper(path)
        threading.Thread(target=keep, args=[keeper], daemon=True).start()
        status, _ = process(write, path)
        _, (first, later) = process(read, path)
    result = {
        "killed by": os.WTERMSIG(status),
        "missing": [slot for slot in range(WRITTEN) if first[slot] != value(slot)],
        "wrong": [slot for slot in range(WRITTEN, SLOTS) if first[slot] not in (0, value(slot))],
        "late": [slot for slot in range(SLOTS) if later[slot] != first[slot]],
    }
    print(json.dumps(result))


def keep(keeper: DescriptorKeeper) -> None:
    while select.select([keeper], [], []):
        keeper.handle_request()


if __name__ == "__main__":
    main()
