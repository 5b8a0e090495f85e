"""The self-checks of replication and promotion. A rank replicates a request into its own store, and promotes it."""

from __future__ import annotations

import math
import secrets
from contextlib import nullcontext, suppress
from typing import TYPE_CHECKING

import msgspec
import numpy as np
import torch

from sglang_kevlar.config.files import write_atomically
from sglang_kevlar.core import clock
from sglang_kevlar.kv.persistent.insertion import cached_slots
from sglang_kevlar.kv.persistent.self_check import CHECK_CONTENT
from sglang_kevlar.kv.replication.keys import block_tokens, keys_behind, root_key
from sglang_kevlar.kv.replication.lookup import PromoteReq
from sglang_kevlar.kv.replication.payoff import Speeds, prefill_cost
from sglang_kevlar.kv.replication.promoter import Promoter
from sglang_kevlar.kv.replication.rank import RankShadow
from sglang_kevlar.upstream.adapter import kv_api
from sglang_kevlar.worker.collectives import gather_from_ranks
from sglang_kevlar.worker.interfaces import CheckSteps
from sglang_kevlar.worker.self_check import (
    MIN_PROMPT_TOKENS,
    CannotCheckError,
    NoGainError,
    WrongResultError,
    greedy,
    prompt_for,
    run_one,
)

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler


#: The speed is measured with up to so many tokens, several times, of which the first compiles kernels and pins memory.
TIMED_TOKENS, TIMED_RUNS = 2048, 3
#: With less KV per token, or with a prefill on a CPU, a copy is always faster.
MIN_TIMED_TOKEN_BYTES = 8192


def is_worth_timing(device: str, token_bytes: int) -> bool:
    return device != "cpu" and token_bytes >= MIN_TIMED_TOKEN_BYTES


class ReplicationCheck:
    def __init__(self, scheduler: Scheduler, shadow: RankShadow | None, promoter: Promoter) -> None:
        self._scheduler, self._shadow, self._promoter = scheduler, shadow, promoter
        self._block = block_tokens(scheduler.page_size)
        self._use_prompt(MIN_PROMPT_TOKENS)

    def _use_prompt(self, length: int) -> None:
        """Whole blocks, and one token more."""
        prompt, is_bigram = prompt_for(self._scheduler, length), kv_api.has_bigram_keys(self._scheduler.tree_cache)
        self._tokens = tokens = prompt[: len(prompt) // self._block * self._block]
        self._prompt = tokens + tokens[1:2]
        self._keys = keys_behind(root_key(CHECK_CONTENT, None, None), tokens.tobytes(), self._block * tokens.itemsize)
        self._order = PromoteReq(self._prompt if is_bigram else tokens, None, None, 0, self._keys, is_bigram=is_bigram)

    def replication(self) -> CheckSteps:
        """The store must get the bytes that the pool has."""
        yield from self._replicate()
        if self._shadow is not None:
            store = self._shadow.store
            slots = store.pin(self._keys)
            store.unpin(self._keys[: len(slots)])
            if not np.array_equal(store.memory[slots], self._pool_bytes()):
                raise WrongResultError("the replicated KV differs from the pool's")

    def promotion(self) -> CheckSteps:
        """The pool must get its bytes back after they were erased."""
        yield from self._replicate()
        expected = self._pool_bytes()
        yield []  # all ranks have got here, so all promote
        slots = self._slots()
        for buffer in self._promoter.rows.buffers:
            buffer.index_fill_(0, slots, 0)
        self._scheduler.empty_radix_tree()
        found: PromoteReq | None = self._order
        if self._shadow is not None:
            found = self._shadow.lookups.find(greedy(self._prompt, 1), CHECK_CONTENT, audits=False)
        self._promote()
        is_right = found == self._order and np.array_equal(self._pool_bytes(), expected)
        yield []  # a host cache may be writing the promoted pages
        if not is_right:
            raise WrongResultError("the promoted KV differs from what was replicated")

    def promotion_and_speed(self, speeds_file: str) -> CheckSteps:
        """Promotion must also be faster than a prefill, at least for the longest context that it could get."""
        yield from self.promotion()
        yield []
        scheduler, payoff = self._scheduler, self._promoter.payoff
        stored = math.inf if self._shadow is None else len(self._shadow.store.memory) * self._block
        is_timed = is_worth_timing(scheduler.device, self._promoter.rows.token_bytes)
        longest = int(min(gather_from_ranks(min(scheduler.max_req_input_len, stored) if is_timed else 0)))
        if longest < 2 * TIMED_TOKENS:
            return
        self._use_prompt(TIMED_TOKENS)
        scheduler.flush_cache(empty_cache=False)
        yield from self._replicate()
        prefill_s = promotion_s = math.inf
        for _ in range(TIMED_RUNS):
            yield []
            scheduler.empty_radix_tree()
            promotion_s = min(promotion_s, self._promote())
            yield []
            scheduler.empty_radix_tree()
            request = greedy(self._prompt, 1)
            request.cache_salt = gather_from_ranks(secrets.token_hex(8))[0]  # HiCache's storage has the prompt
            began = clock.monotonic()
            yield [request]
            prefill_s = min(prefill_s, clock.monotonic() - began)
        tokens = len(self._tokens)
        payoff.checked = Speeds(max(gather_from_ranks(promotion_s)) / tokens, prefill_s / prefill_cost(0, tokens))
        with suppress(OSError):
            write_atomically(speeds_file, msgspec.json.encode(payoff.checked))
        if payoff.min_context(clock.monotonic()) > longest:
            raise NoGainError(f"it takes {promotion_s:.3f} s for {tokens} tokens, and a prefill {prefill_s:.3f} s")
        if self._shadow is not None:
            self._shadow.follow_payoff()

    def _promote(self) -> float:
        """Returns the seconds of staging or of the write to the pool, whichever is slower. In rounds, they overlap."""
        began = clock.monotonic()
        self._promoter.next_round([self._order])
        self._promoter.is_round_staged(timeout_s=None)
        staged_at = clock.monotonic()
        self._promoter.next_round([])
        if self._scheduler.device == "cuda":
            torch.cuda.synchronize()
        if self._shadow is not None:
            self._shadow.counters.lookups = self._shadow.counters.hits = self._shadow.counters.promoted_tokens = 0
        return max(staged_at - began, clock.monotonic() - staged_at)

    def _replicate(self) -> CheckSteps:
        if self._shadow is not None and len(self._shadow.store.memory) < len(self._keys):
            raise CannotCheckError("--shadow-memory is too small")
        with nullcontext() if self._shadow is None else self._shadow.replicating_to_itself(CHECK_CONTENT):
            yield from run_one(greedy(self._prompt, 2))
        if len(self._slots()) < len(self._tokens):
            raise CannotCheckError("SGLang has not cached its request")

    def _slots(self) -> torch.Tensor:
        return cached_slots(self._scheduler.tree_cache, self._order.key).long()

    def _pool_bytes(self) -> np.ndarray:
        """The cached KV as blocks, read in the plainest way."""
        if self._scheduler.device == "cuda":
            torch.cuda.synchronize()
        if len(slots := self._slots()) < len(self._tokens):
            return np.empty(0)
        rows = [buffer.index_select(0, slots).cpu().view(torch.uint8) for buffer in self._promoter.rows.buffers]
        return torch.cat([each.reshape(len(self._keys), -1) for each in rows], dim=1).numpy()
