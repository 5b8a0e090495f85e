"""Gives each epoch of each worker group its own random seed, so that unseeded requests never repeat earlier samples.

The seeds follow from the launch's seed, so a launch with ``--random-seed`` stays reproducible. The first epoch of the
first group has the launch's seed itself, as SGLang's own server would. A request's own seed depends on none of this.
"""

from __future__ import annotations

from hashlib import blake2b
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

    from sglang_kevlar.runtime.bootstrap import Incarnation

#: NumPy accepts only seeds below this.
_SEEDS = 2**32


def epoch_seed(launch_seed: int, group: int, epoch: int, salt: str = "") -> int:
    """``salt`` tells apart launches that have the same seed without the operator asking for it."""
    is_first_start = group == 0 and epoch == 1
    if is_first_start and not salt:
        return launch_seed
    digest = blake2b(f"{launch_seed}/{group}/{epoch}/{salt}".encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") % _SEEDS


def assign_seed(incarnation: Incarnation, server_args: ServerArgs) -> None:
    """Call this after SGLang's `publish`, and before the scheduler is constructed.

    The nodes of a group may compute different seeds. SGLang then gives all ranks the seed of the first.
    """
    from sglang.srt.arg_groups.overrides import resolving_view
    from sglang.srt.runtime_context import get_context

    plan = incarnation.plan
    # Every launch that joins a frontend has the frontend's seed, is group 0, and counts its epochs from 1.
    salt = plan.launch_id if plan.join is not None and plan.join.has_drawn_seed else ""
    seed = epoch_seed(resolving_view(server_args).random_seed, incarnation.group, incarnation.epoch, salt)
    get_context().override("sglang_kevlar", random_seed=seed)
