"""Sets how many threads a rank computes with, and on which cores."""

from __future__ import annotations

import logging
import os

from sglang_cpu import cgroups

logger = logging.getLogger(__name__)

#: This environment variable says how many servers of this host share its cores, if there is more than one.
SERVERS_ENV = "SGLANG_CPU_SERVERS"


def compute_threads(ranks: int) -> int:
    """How many threads each of ``ranks`` ranks on this host gets, if ``OMP_NUM_THREADS`` is not set.

    The ranks share the cores. On a host with more than two cores, one is left to the HTTP server and the detokenizer.
    """
    cores = cgroups.cores()
    return max(1, (cores - (cores > 2)) // ranks)


def bind_rank(rank: int, ranks: int) -> None:
    """Set the number of threads of this rank, and its cores if ``SGLANG_CPU_OMP_THREADS_BIND`` says so.

    ``OMP_NUM_THREADS`` takes precedence over the default. ``SGLANG_CPU_OMP_THREADS_BIND`` has the cores of each rank,
    as in ``0-3|4-7``. SGLang's own function for that needs ``sgl_kernel``.

    Raises:
        ValueError: the variable has no entry for this rank, or cannot be read.
    """
    import torch

    binding = os.environ.get("SGLANG_CPU_OMP_THREADS_BIND", "all")
    if binding != "all":
        entries = binding.split("|")
        if rank >= len(entries):
            raise ValueError(f"SGLANG_CPU_OMP_THREADS_BIND={binding!r} has no entry for rank {rank}")
        os.sched_setaffinity(0, parse_cores(entries[rank]))
        ranks = 1
    if "OMP_NUM_THREADS" not in os.environ:
        torch.set_num_threads(compute_threads(ranks * int(os.environ.get(SERVERS_ENV, "1"))))
    logger.info("rank %d computes with %d threads", rank, torch.get_num_threads())


def parse_cores(text: str) -> set[int]:
    """``0,2-4`` -> {0, 2, 3, 4}. Raises ValueError."""
    cores: set[int] = set()
    for part in text.split(","):
        first, _, last = part.partition("-")
        cores.update(range(int(first), int(last or first) + 1))
    return cores
