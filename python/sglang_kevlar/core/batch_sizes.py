"""The sizes of a scheduler's batches, and how far they can be reduced. `core.batch_limits` decides when."""

from __future__ import annotations

import math

import msgspec

#: the optional feature (`upstream.contract.OPTIONAL`)
BATCH_LIMIT = "batch-limit"
#: A limit is at least this fraction of the largest batch that ran well, and of the prefill that has failed.
MIN_FRACTION = 1 / 4
#: The *floor* of a limit: this fraction of the launch's chunk size, and this many requests. Below it a replica loses
#: most of its throughput; a large MoE model reads nearly all experts in each pass, however small.
FLOOR_PREFILL_FRACTION = 1 / 16
FLOOR_REQUESTS = 8
#: A limit allows more requests than ever ran well only up to this number. A backlog may be any multiple of what works,
#: and each halving costs a restart.
MAX_UNPROVEN_REQUESTS = 32


class BatchSize(msgspec.Struct, frozen=True):
    """The tokens of a prefill, and the requests of a decode step. In a limit, 0 means that there is none."""

    prefill_tokens: int = 0
    requests: int = 0

    def __bool__(self) -> bool:
        return bool(self.prefill_tokens or self.requests)

    def __str__(self) -> str:
        parts = {"tokens in a prefill": self.prefill_tokens, "requests in a decode step": self.requests}
        return " and ".join(f"{count} {unit}" for unit, count in parts.items() if count) or "no batch"

    def largest(self, other: BatchSize) -> BatchSize:
        return BatchSize(max(self.prefill_tokens, other.prefill_tokens), max(self.requests, other.requests))

    def strictest(self, other: BatchSize) -> BatchSize:
        """The limit that keeps both this limit and ``other``."""
        return BatchSize(_lower(self.prefill_tokens, other.prefill_tokens), _lower(self.requests, other.requests))

    def above(self, other: BatchSize) -> BatchSize:
        """Those of these sizes that are larger than ``other``'s; 0 for the rest."""
        tokens = self.prefill_tokens if self.prefill_tokens > other.prefill_tokens else 0
        return BatchSize(tokens, self.requests if self.requests > other.requests else 0)

    def below(self, other: BatchSize) -> BatchSize:
        """Those of these sizes that are smaller than ``other``'s; 0 for the rest."""
        return self.where(other.above(self))

    def where(self, other: BatchSize) -> BatchSize:
        """Those of these sizes that ``other`` has too; 0 for the rest."""
        return BatchSize(self.prefill_tokens if other.prefill_tokens else 0, self.requests if other.requests else 0)

    def raised_to(self, floor: BatchSize) -> BatchSize:
        """This limit, with none of its sizes below ``floor``."""
        return self.largest(floor).where(self)


class LastBatches(msgspec.Struct, frozen=True):
    """What a rank knew of its batches when its epoch ended."""

    #: the forward passes that had begun and had no result
    running: BatchSize = BatchSize()
    #: the largest ones of the epoch that had a result
    ran_well: BatchSize = BatchSize()
    #: whether memory ran out, and all requests of that batch then ran in smaller ones (`worker.poison_bisect`)
    is_too_large: bool = False

    def merged(self, other: LastBatches) -> LastBatches:
        """With those of another rank of the group."""
        running, ran_well = self.running.largest(other.running), self.ran_well.largest(other.ran_well)
        return LastBatches(running, ran_well, self.is_too_large or other.is_too_large)


class BatchRules(msgspec.Struct, frozen=True):
    """Which limits a group's scheduler can keep."""

    #: A limit of the prefill is a multiple of ``prefill_unit``, and at least ``min_prefill_tokens``.
    prefill_unit: int
    min_prefill_tokens: int
    #: the largest prefill that the launch's flags allow
    launch_prefill_tokens: int
    #: whether the scheduler splits long prompts; otherwise a limit only keeps prompts apart
    is_chunked: bool = True
    #: SGLang divides its flags among attention DP ranks, and the requests also among pipeline stages.
    dp_ranks: int = 1
    stages: int = 1

    @property
    def floor(self) -> BatchSize:
        return BatchSize(self._whole_units(self.launch_prefill_tokens * FLOOR_PREFILL_FRACTION), FLOOR_REQUESTS)

    def smallest_prefill(self, ran_well: int) -> int:
        """The lowest limit of the prefill, after one of ``ran_well`` tokens has run well."""
        return self._whole_units(max(self.min_prefill_tokens, ran_well * MIN_FRACTION))

    def rounded_down(self, limit: BatchSize) -> BatchSize:
        return BatchSize(limit.prefill_tokens - limit.prefill_tokens % self.prefill_unit, limit.requests)

    def smaller_than(self, failed: BatchSize, ran_well: BatchSize) -> BatchSize:
        """The limit to try after a batch has failed; empty if no limit would have made that batch smaller."""
        prefill_tokens = self._fewer_tokens(failed.prefill_tokens, ran_well.prefill_tokens)
        # Under the overlap schedule, a decode step is in flight beside most prefills.
        may_be_decode_step = not failed.prefill_tokens or failed.requests > ran_well.requests
        requests = _fewer_requests(failed.requests, ran_well.requests) if may_be_decode_step else 0
        return BatchSize(prefill_tokens, requests)

    def _fewer_tokens(self, failed: int, ran_well: int) -> int:
        """A crash costs minutes, so this takes a large step."""
        tokens = max(self.smallest_prefill(ran_well), self._whole_units(failed * MIN_FRACTION))
        if ran_well < failed:
            tokens = max(tokens, ran_well - ran_well % self.prefill_unit)
        return tokens if tokens < failed else 0

    def _whole_units(self, tokens: float) -> int:
        return math.ceil(tokens / self.prefill_unit) * self.prefill_unit

    def flags_for(self, limit: BatchSize) -> str:
        """SGLang's flags that set the same limit."""
        flags = []
        if limit.prefill_tokens and self.is_chunked:
            flags.append(f"--chunked-prefill-size {limit.prefill_tokens * self.dp_ranks}")
        elif limit.prefill_tokens:
            flags.append(f"--max-prefill-tokens {limit.prefill_tokens}")
        if limit.requests:
            flags.append(f"--max-running-requests {limit.requests * self.dp_ranks * self.stages}")
        return " ".join(flags)


def _fewer_requests(failed: int, ran_well: int) -> int:
    if ran_well < failed:
        requests = max(ran_well, min(failed // 2, MAX_UNPROVEN_REQUESTS))
    else:
        requests = max(math.ceil(ran_well * MIN_FRACTION), failed // 2)
    return requests if requests < failed else 0


def _lower(limit: int, other: int) -> int:
    return min(limit, other) if limit and other else limit or other
