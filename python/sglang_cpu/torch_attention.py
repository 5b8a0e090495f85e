"""Computes what the attention of SGLang's ``torch_native`` backend lacks, or computes more slowly.

That is attention after a cached prefix, over a draft tree, with a sliding window, with sinks, or with soft-capped
scores. Sliding-window layers have their own, smaller KV pool, in which a token loses its slot when it leaves the
window. The backend writes to the slots of that pool, but reads at the slots of the full pool.

Other modules add more kinds of attention. Each handles its own cases, and passes the rest to the function it wraps.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

import torch
from torch.nn.functional import pad, scaled_dot_product_attention

from sglang_cpu import batch_invariance

#: How many positions are computed at once. The mask has a row for each of them, and a column for each token of the
#: context.
QUERIES = 256


@dataclass(eq=False, slots=True)
class Batch:
    """The arguments of ``_run_sdpa_forward_extend``, in this order, and of ``_run_sdpa_forward_decode``."""

    #: (tokens, heads, width), like ``output``
    query: torch.Tensor
    output: torch.Tensor
    #: (slots, heads, width), like ``v_cache``
    k_cache: torch.Tensor
    v_cache: torch.Tensor
    req_to_token: torch.Tensor
    req_pool_indices: torch.Tensor
    seq_lens: torch.Tensor
    #: for each request, the number of prefix tokens and of new tokens; None for decode, which has one new token
    extend_prefix_lens: torch.Tensor | None
    extend_seq_lens: torch.Tensor | None
    encoder_lens: torch.Tensor | None = None
    scaling: float | None = None
    enable_gqa: bool = False
    causal: bool = False
    is_cross_attn: bool = False
    sliding_window_size: int | None = None

    def requests(self) -> Iterator[tuple[torch.Tensor, int, slice]]:
        """Yield for each request: the slots of all its tokens, its prefix length, and its slice of ``query``."""
        lengths = self.seq_lens.tolist()
        new = [1] * len(lengths) if self.extend_seq_lens is None else self.extend_seq_lens.tolist()
        start = 0
        for row, length, count in zip(self.req_pool_indices.tolist(), lengths, new, strict=True):
            yield self.req_to_token[row, :length], length - count, slice(start, start + count)
            start += count

    def attend(self, part: slice, key: torch.Tensor, value: torch.Tensor, mask: torch.Tensor | None) -> None:
        """Compute attention for a slice of ``query``. ``key`` and ``value``: (heads, tokens, width)."""
        attended = scaled_dot_product_attention(
            self.query[part].transpose(0, 1).unsqueeze(0),
            key.unsqueeze(0),
            value.unsqueeze(0),
            attn_mask=mask,
            enable_gqa=self.enable_gqa,
            scale=self.scaling,
        )
        self.output[part] = attended.squeeze(0).transpose(0, 1)


Compute = Callable[[Any, Batch], bool]
Make = Callable[[Callable[..., torch.Tensor]], Callable[..., torch.Tensor]]


def extend_by(compute: Compute) -> Make:
    """Makes what replaces ``TorchNativeAttnBackend._run_sdpa_forward_extend``.

    ``compute`` gets the backend and the batch. It returns False for a kind of attention that the original computes.
    """

    def make(original: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
        def extend(self: Any, *arguments: Any, **options: Any) -> torch.Tensor:
            batch = Batch(*arguments, **options)
            return batch.output if compute(self, batch) else original(self, *arguments, **options)

        return extend

    return make


def decode_by(compute: Compute) -> Make:
    """The same for ``TorchNativeAttnBackend._run_sdpa_forward_decode``."""

    def make(original: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
        def decode(self: Any, *arguments: Any, **options: Any) -> torch.Tensor:
            without_lengths: tuple[Any, ...] = (*arguments[:7], None, None, *arguments[7:])
            batch = Batch(*without_lengths, **options)
            return batch.output if compute(self, batch) else original(self, *arguments, **options)

        return decode

    return make


def make_forward(original: Callable[..., torch.Tensor]) -> Callable[..., torch.Tensor]:
    """Replaces ``TorchNativeAttnBackend.forward_extend`` and ``forward_decode``, which do not know ``sinks``."""

    def forward(
        self: Any,
        q: torch.Tensor,
        k: torch.Tensor,
        v: torch.Tensor,
        layer: Any,
        forward_batch: Any,
        save_kv_cache: bool = True,
        sinks: torch.Tensor | None = None,
    ) -> torch.Tensor:
        self.sglang_cpu_layer, self.sglang_cpu_sinks = layer, sinks
        return original(self, q, k, v, layer, forward_batch, save_kv_cache)

    return forward


def _compute(backend: Any, batch: Batch) -> bool:
    """Layers with a window, sinks or a cap, drafts, and tokens after a cached prefix."""
    trees = getattr(backend, "sglang_cpu_tree", None)  # of drafts, see `speculation.attention`
    special = trees is not None or batch.sliding_window_size is not None or not _is_plain(backend)
    if not special and not _computes_prefix(batch):
        return False
    for index, (slots, _, part) in enumerate(batch.requests()):
        _attend(backend, batch, slots, part, None if trees is None else trees[index])
    return True


make_extend = extend_by(_compute)
make_decode = decode_by(_compute)


def _is_plain(backend: Any) -> bool:
    return getattr(backend, "sglang_cpu_sinks", None) is None and not _cap(backend)


def _computes_prefix(batch: Batch) -> bool:
    """Whether the backend would also compute the positions of a cached prefix, and throw the results away.

    So a few tokens after a long prefix would cost as much as the whole context. That happens at every cache hit, at
    every later chunk of a prompt, and when a request migrates to another group. With batch invariance, a token has to
    be computed in the same way with and without a cached prefix, so all positions are.
    """
    if batch.extend_prefix_lens is None or not batch.causal or batch.is_cross_attn or batch.encoder_lens is not None:
        return False
    return not batch_invariance.enabled() and bool((batch.extend_prefix_lens > 0).any())


def _cap(backend: Any) -> float:
    """The layer's soft cap on attention scores, as in Gemma 2, or 0."""
    layer = getattr(backend, "sglang_cpu_layer", None)
    return 0.0 if layer is None else layer.logit_cap or 0.0


def _attend(backend: Any, batch: Batch, slots: torch.Tensor, part: slice, tree: torch.Tensor | None) -> None:
    """Attention for the last tokens of one request. ``slots`` has all its tokens' slots in the full pool.

    A token attends to itself and a window of earlier tokens. ``tree`` is the attention mask among the last tokens.
    """
    window, total, count = batch.sliding_window_size, len(slots), part.stop - part.start
    start = total - count
    earliest = 0 if window is None else max(0, start - window)
    slots = slots[earliest:]
    if (
        backend.use_sliding_window_kv_pool
        and backend.token_to_kv_pool.layers_mapping[backend.sglang_cpu_layer.layer_id][1]
    ):
        slots = backend.token_to_kv_pool.translate_loc_from_full_to_swa(slots)
    keys, values = (cache[slots].transpose(0, 1).to(batch.query.dtype) for cache in (batch.k_cache, batch.v_cache))
    # With batch invariance, a token has to be computed in the same way alone and together with others.
    step = count if tree is not None else 1 if batch_invariance.enabled() else QUERIES
    for first in range(start, total, step):
        last = min(first + step, total)
        begin = 0 if window is None else max(0, first - window)
        key, value = (each[:, begin - earliest : last - earliest] for each in (keys, values))
        rows = slice(part.start + first - start, part.start + last - start)
        mask = _visible(begin, first, last, window, tree).to(key.device) if last - first > 1 else None
        if cap := _cap(backend):  # no model has both a cap and sinks
            assert batch.scaling is not None
            capped = _attend_capped(batch.query[rows].transpose(0, 1), key, value, mask, batch.scaling, cap)
            batch.output[rows] = capped.transpose(0, 1)
            continue
        if backend.sglang_cpu_sinks is not None:
            key, value, mask = _with_sinks(key, value, mask, backend.sglang_cpu_sinks)
        batch.attend(rows, key, value, mask)


def _attend_capped(
    query: torch.Tensor,
    key: torch.Tensor,
    value: torch.Tensor,
    mask: torch.Tensor | None,
    scaling: float,
    cap: float,
) -> torch.Tensor:
    """Tensors are (heads, tokens, width). Torch has no attention with a cap."""
    key, value = (each.repeat_interleave(len(query) // len(key), 0) for each in (key, value))
    scores = cap * torch.tanh(query @ key.transpose(1, 2) * (scaling / cap))
    if mask is not None:
        scores.masked_fill_(~mask, -torch.inf)
    return torch.softmax(scores, -1) @ value


def _visible(begin: int, first: int, last: int, window: int | None, tree: torch.Tensor | None) -> torch.Tensor:
    """The attention mask for queries from position ``first`` on, and keys from ``begin`` on."""
    own, other = torch.arange(first, last), torch.arange(begin, last)
    mask = other <= own.unsqueeze(1)
    if tree is not None:
        mask[:, first - begin :] = tree
        # Several drafts may share a position.
        own = other[first - begin :] = first + tree.sum(1) - 1
    if window is not None:
        mask &= other >= own.unsqueeze(1) - window
    return mask


def _with_sinks(
    key: torch.Tensor, value: torch.Tensor, mask: torch.Tensor | None, sinks: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor, torch.Tensor]:
    """A sink is the score of an extra token for each head, whose value is zero. That token comes last here."""
    queries = 1 if mask is None else len(mask)
    scores = key.new_zeros(len(sinks), queries, key.shape[1] + 1)
    if mask is not None:
        scores[:, :, :-1].masked_fill_(~mask, -torch.inf)
    scores[:, :, -1] = sinks.to(key.dtype).unsqueeze(1)
    return pad(key, (0, 0, 0, 1)), pad(value, (0, 0, 0, 1)), scores
