"""Makes a model keep state outside its KV pool, round differently, or have a pool that no test has run.

KEVLAR_TEST_TRAITS has a word for each worker group, with the names of its traits joined by "+":

* ``slot``, ``row``: The model notes each token outside its pool, by KV slot or by request row and position, and raises
  the logits of the tokens that it has noted for the context.
* ``decode``: It notes only decoded tokens. ``sparse``: It reads the notes only beyond the config's ``index_topk``.
* ``noise``: Each pass adds other noise to the logits, as large as the rounding of bf16.
* ``slot_noise``: The noise follows from the slots of the sliding window, so a hit in the same slots repeats exactly.
* ``untested``: The pool has not run end to end. ``unused``: It has a part that the model never reads.
* ``no_promotion``: Promotions do nothing.
* ``large_checkpoints``: Their size asks for the longest interval, and any measured prefill for the shortest.
"""

from __future__ import annotations

import os
from dataclasses import replace
from typing import Any

import torch

from sglang_kevlar.kv.replication import payoff, rank
from sglang_kevlar.kv.replication.description import Description, Part, Slots
from sglang_kevlar.kv.replication.promoter import Promoter
from sglang_kevlar.worker.scheduler import KevlarScheduler

VARIABLE = "KEVLAR_TEST_TRAITS"
NOISE_NATS = 0.03
#: what each note of a token adds to its logit
NOTE_NATS = 0.3


class _Notes:
    def __init__(self, traits: set[str]) -> None:
        self._traits = traits
        self._tokens: dict[Any, int] = {}

    def apply(self, runner: Any, batch: Any, logits: torch.Tensor) -> None:
        is_decode, new_tokens = batch.forward_mode.is_decode(), iter(batch.input_ids.tolist())
        for at, (row, length) in enumerate(zip(batch.req_pool_indices.tolist(), batch.seq_lens.tolist(), strict=True)):
            slots = runner.req_to_token_pool.req_to_token[row, :length].tolist()
            places = slots if "slot" in self._traits else [(row, position) for position in range(length)]
            if is_decode or "decode" not in self._traits:
                new = places[-1 if is_decode else -batch.extend_seq_lens_cpu[at] :]
                self._tokens.update(zip(new, new_tokens, strict=False))
            if "sparse" not in self._traits or length > runner.model_config.hf_text_config.index_topk:
                noted = torch.tensor([self._tokens[place] for place in places if place in self._tokens], dtype=int)
                logits[at] += NOTE_NATS * torch.bincount(noted, minlength=logits.shape[1])


def _add_slot_noise(runner: Any, batch: Any, logits: torch.Tensor) -> None:
    for at, (row, length) in enumerate(zip(batch.req_pool_indices.tolist(), batch.seq_lens.tolist(), strict=True)):
        full = runner.req_to_token_pool.req_to_token[row, :length][-32:]
        slots = runner.token_to_kv_pool_allocator.full_to_swa_index_mapping[full]
        generator = torch.Generator().manual_seed(hash(tuple(slots.tolist())) % 2**63)
        logits[at] += NOISE_NATS * torch.randn(logits.shape[1], generator=generator)


def _change_model(traits: set[str]) -> None:
    from sglang.srt.model_executor.model_runner import ModelRunner

    forward, notes = ModelRunner.forward, _Notes(traits)

    def changed_forward(runner: Any, batch: Any, *args: Any, **options: Any) -> Any:
        output = forward(runner, batch, *args, **options)
        logits = output.logits_output.next_token_logits
        with torch.inference_mode():
            if traits & {"slot", "row"}:
                notes.apply(runner, batch, logits)
            if "noise" in traits:
                logits += NOISE_NATS * torch.randn_like(logits)
            if "slot_noise" in traits:
                _add_slot_noise(runner, batch, logits)
        return output

    ModelRunner.forward = changed_forward


def _change_description(traits: set[str]) -> None:
    describe = rank.describe

    def changed(*args: Any) -> Description:
        description = describe(*args)
        unused = Part("index keys", Slots.FULL, [torch.zeros_like(description.buffers[0])])
        parts = [*description.parts, *([unused] if "unused" in traits else [])]
        return replace(description, parts=parts, ran_end_to_end="untested" not in traits)

    rank.describe = changed


def install() -> None:
    init = KevlarScheduler.__init__

    def init_with_traits(scheduler: KevlarScheduler, *args: Any, **options: Any) -> None:
        traits = set(os.environ[VARIABLE].split()[options["replica"][0]].split("+"))
        _change_model(traits)
        _change_description(traits)
        if "no_promotion" in traits:
            Promoter.next_round = lambda *_: None
        if "large_checkpoints" in traits:
            payoff.CHECKPOINT_TRAFFIC = payoff.MAX_RECOMPUTE_S = 1e-12
        init(scheduler, *args, **options)

    KevlarScheduler.__init__ = init_with_traits
