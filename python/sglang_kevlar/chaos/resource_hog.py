"""``python -m sglang_kevlar.chaos.resource_hog``: a child that hogs CPU or memory, and exits with its parent."""

from __future__ import annotations

from sglang_kevlar.runtime.processes.process import die_with_parent

if __name__ == "__main__":
    die_with_parent()

import argparse
import mmap
import os
import time

from sglang_cpu import cgroups
from sglang_kevlar.runtime.processes import linux

CHUNK_BYTES = 64 << 20


def use_cpu(cpus: list[int]) -> None:
    os.sched_setaffinity(0, cpus)
    while True:
        pass


def use_memory(leave: int) -> None:
    """Allocate memory until only ``leave`` bytes are available, and maintain that level until this process exits."""
    # Make the OOM killer choose this process rather than the server.
    linux.raise_oom_score(linux.FIRST_OOM_VICTIM)
    allocated: list[mmap.mmap] = []
    while True:
        available = cgroups.available_memory()
        if available > leave + CHUNK_BYTES:
            memory = mmap.mmap(-1, CHUNK_BYTES)
            for page in range(0, CHUNK_BYTES, mmap.PAGESIZE):
                memory[page] = 1
            allocated.append(memory)
        elif available < leave and allocated:
            allocated.pop().close()
        else:
            time.sleep(0.05)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--cpus", help="run a busy loop on these CPUs, such as 0,1")
    parser.add_argument("--leave", type=int, help="allocate memory until this many bytes are available")
    args = parser.parse_args()
    if args.cpus:
        use_cpu([int(cpu) for cpu in args.cpus.split(",")])
    if args.leave:
        use_memory(args.leave)


if __name__ == "__main__":
    main()
