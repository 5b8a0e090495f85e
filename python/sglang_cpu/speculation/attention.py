"""Attention of SGLang's ``torch_native`` backend for drafts, and for the verification of several drafts at once."""

from __future__ import annotations

from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import torch

from sglang_cpu.speculation.trees import visible


def install() -> None:
    """Extend the backend, and have SGLang's factory make it for draft models."""
    from sglang.srt.layers.attention.torch_native_backend import TorchNativeAttnBackend
    from sglang.srt.speculative.draft_utils import DraftBackendFactory

    TorchNativeAttnBackend.forward_extend = make_extend(TorchNativeAttnBackend.forward_extend)
    DraftBackendFactory._create_backend = make_factory(DraftBackendFactory._create_backend)


def make_factory(original: Callable[..., Any]) -> Callable[..., Any]:
    """Replaces ``DraftBackendFactory._create_backend``, which does not know ``torch_native``."""

    def create(
        self: Any, backend_name: str, backend_map: dict[str, Any], error_template: str, stamps_children: bool = False
    ) -> Any:
        def make() -> tuple[str, Any]:
            # Only multi-step drafting has its own backend. Otherwise the draft model uses the default one.
            steps = DraftSteps(self.draft_model_runner, self.topk, self.speculative_num_steps)
            return "torch_native", steps if stamps_children else None

        return original(
            self, backend_name, {**backend_map, "torch_native": make}, error_template, stamps_children=stamps_children
        )

    return create


def make_extend(original: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
    """Replaces ``TorchNativeAttnBackend.forward_extend``. A verification extends each request by its draft tree."""

    def forward(
        self: Any, q: torch.Tensor, k: Any, v: Any, layer: Any, forward_batch: Any, *args: Any, **options: Any
    ) -> torch.Tensor:
        if not forward_batch.forward_mode.is_target_verify():
            return original(self, q, k, v, layer, forward_batch, *args, **options)
        drafts, seq_lens = forward_batch.spec_info, forward_batch.seq_lens
        nodes = drafts.draft_token_num
        batch = SimpleNamespace(
            out_cache_loc=forward_batch.out_cache_loc,
            req_pool_indices=forward_batch.req_pool_indices,
            seq_lens=seq_lens + nodes,
            extend_prefix_lens=seq_lens,
            extend_seq_lens=torch.full_like(seq_lens, nodes),
            encoder_lens=forward_batch.encoder_lens,
            encoder_out_cache_loc=None,
        )
        # A chain is what the backend computes anyway: each token sees all before it.
        tree = None if drafts.tree_topk == 1 else visible(drafts.custom_mask, len(seq_lens), nodes)
        self.sglang_cpu_tree = tree
        try:
            return original(self, q, k, v, layer, batch, *args, **options)
        finally:
            self.sglang_cpu_tree = None

    return forward


class DraftSteps:
    """The backend interface that SGLang expects for a draft model that proposes several tokens, one per step.

    In each step, a request has ``topk`` branches. SGLang gives each branch a run of slots after the context.
    """

    def __init__(self, model_runner: Any, topk: int, steps: int) -> None:
        from sglang.srt.layers.attention.torch_native_backend import TorchNativeAttnBackend

        class StepBackend(TorchNativeAttnBackend):  # type: ignore[misc]  # mypy does not follow sglang
            """Computes one step. Each branch counts as a request."""

            branches: Any = None

            def forward_decode(
                self, q: torch.Tensor, k: Any, v: Any, layer: Any, forward_batch: Any, save_kv_cache: bool = True
            ) -> torch.Tensor:
                self.branches.out_cache_loc = forward_batch.out_cache_loc
                return super().forward_decode(q, k, v, layer, self.branches, save_kv_cache)

        self.topk, self.steps = topk, steps
        self.attn_backends = [StepBackend(model_runner) for _ in range(steps - 1)]
        self._table: torch.Tensor = model_runner.req_to_token_pool.req_to_token

    def init_forward_metadata(self, forward_batch: Any) -> None:
        """Called before the first step, for all of them."""
        seq_lens = forward_batch.seq_lens
        branches = len(seq_lens) * self.topk
        table = torch.zeros(branches, int(seq_lens.max()) + self.steps, dtype=torch.int64)
        branch = 0
        for row, length in zip(forward_batch.req_pool_indices.tolist(), seq_lens.tolist(), strict=True):
            for number in range(self.topk):
                first = length + number * self.steps
                table[branch, :length] = self._table[row, :length]
                table[branch, length : length + self.steps] = self._table[row, first : first + self.steps]
                branch += 1
        for step, backend in enumerate(self.attn_backends):
            backend.init_forward_metadata(forward_batch)
            backend.req_to_token_pool = SimpleNamespace(req_to_token=table)
            backend.branches = SimpleNamespace(
                req_pool_indices=torch.arange(branches),
                seq_lens=seq_lens.repeat_interleave(self.topk) + step + 1,
                encoder_lens=None,
                encoder_out_cache_loc=None,
            )
