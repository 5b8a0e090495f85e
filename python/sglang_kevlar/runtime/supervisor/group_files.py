"""The files of one worker group: the counter of its epochs, and everything that has to be removed after an epoch."""

from __future__ import annotations

import contextlib
import glob
import os
from collections.abc import Collection

from sglang_kevlar.config.files import read_json_if_exists, write_atomically
from sglang_kevlar.config.plan import Paths
from sglang_kevlar.runtime.processes.run_dir import remove_shared_memory


def read_epoch(paths: Paths, group: int) -> int:
    """The number of the last epoch that was started, or 0 before the first."""
    return read_json_if_exists(paths.epoch_file(group), int) or 0


def next_epoch(paths: Paths, group: int) -> int:
    """Increment the epoch counter, and return the new number.

    The number is written to disk before the epoch begins, so that no two epochs ever share one.
    """
    epoch = read_epoch(paths, group) + 1
    write_atomically(paths.epoch_file(group), str(epoch).encode())
    return epoch


def remove_of_process(launch_id: str, group: int, pid: int) -> None:
    """Remove the shared memory that belonged to a dead process itself, and not to one epoch."""
    remove_shared_memory(launch_id, f"-g{group}p{pid}-")


def remove_of_all_processes(launch_id: str, group: int) -> None:
    remove_shared_memory(launch_id, f"-g{group}p")


def remove(paths: Paths, launch_id: str, group: int, living: Collection[int] = ()) -> None:
    """Remove the sockets, heartbeat files and shared memory of all epochs except those in ``living``."""
    epochs = {read_epoch(paths, group)} if living else set[int]()
    for file in glob.glob(f"{glob.escape(paths.run_dir)}/g{group}e[0-9]*.*"):
        epoch = int(os.path.basename(file).removeprefix(f"g{group}e").partition(".")[0])
        epochs.add(epoch)
        if epoch not in living:
            with contextlib.suppress(FileNotFoundError):
                os.unlink(file)
    if not living:
        remove_shared_memory(launch_id, f"-g{group}e")
    for epoch in epochs.difference(living) if living else ():
        remove_shared_memory(launch_id, f"-g{group}e{epoch}[!0-9]")


def remove_gauges(paths: Paths, pid: int) -> None:
    """Remove the gauges of a dead process. Another process continues its counters (`upstream.metrics_files`)."""
    for file in glob.glob(f"{glob.escape(paths.prometheus)}/gauge_*_{pid}.db"):
        # The frontend removes such files, too, and may have been faster.
        with contextlib.suppress(FileNotFoundError):
            os.unlink(file)
