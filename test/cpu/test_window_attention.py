"""Attention with a sliding window, attention sinks or a logit cap matches a reference softmax over all tokens."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import torch

from sglang_cpu import torchvision_shim

torchvision_shim.install()
pytest.importorskip("sglang")

from sglang_cpu import batch_invariance, torch_attention  # noqa: E402

HEADS, KV_HEADS, WIDTH, SLOTS, WINDOW_SLOTS = 4, 2, 8, 1000, 300
SCALE = 0.3


def expected(
    query: torch.Tensor, key: torch.Tensor, value: torch.Tensor, window: int | None, sinks: Any, cap: float
) -> Any:
    """``query`` (queries, heads, width) are the last tokens of the context."""
    count, total = len(query), len(key)
    key, value = (each.repeat_interleave(HEADS // KV_HEADS, 1) for each in (key, value))
    scores = torch.einsum("qhw,khw->hqk", query, key) * SCALE
    if cap:
        scores = cap * torch.tanh(scores / cap)
    distance = torch.arange(total - count, total).unsqueeze(1) - torch.arange(total)
    scores[:, (distance < 0) | (distance > (total if window is None else window))] = -torch.inf
    if sinks is not None:
        scores = torch.cat([scores, sinks.view(-1, 1, 1).expand(-1, count, 1)], -1)
    return torch.einsum("hqk,khw->qhw", scores.softmax(-1)[..., :total], value)


def attended(
    lengths: list[tuple[int, int]], window: int | None, sinks: Any, decode: bool = False, cap: float = 0.0
) -> tuple[Any, Any]:
    """Return our output and the expected output. ``lengths`` has (cached tokens, new tokens) for each request."""
    generator = torch.Generator().manual_seed(0)

    def random(*shape: int) -> torch.Tensor:
        return torch.randn(*shape, generator=generator)

    own_pool = window is not None
    mapping = torch.zeros(SLOTS, dtype=torch.int64)
    caches = [random(WINDOW_SLOTS if own_pool else SLOTS, KV_HEADS, WIDTH) for _ in "kv"]
    for cache in caches:
        cache[0] = torch.nan  # the slot of all tokens that have left the window
    table = torch.randperm(SLOTS - 1, generator=generator)[: 200 * len(lengths)].view(len(lengths), 200) + 1
    query = random(sum(count for _, count in lengths), HEADS, WIDTH)
    free = iter((torch.randperm(WINDOW_SLOTS - 1, generator=generator) + 1).tolist())
    wanted, start = [], 0
    for row, (prefix, count) in enumerate(lengths):
        slots, gone = table[row, : prefix + count], 0
        if window is not None:
            gone = max(0, prefix - window)
            mapping[slots[gone:]] = torch.tensor([next(free) for _ in slots[gone:]])
            slots = mapping[slots]
        key, value = (cache[slots].clone() for cache in caches)
        key[:gone] = value[:gone] = 0
        wanted.append(expected(query[start : start + count], key, value, window, sinks, cap))
        start += count
    backend = SimpleNamespace(
        use_sliding_window_kv_pool=own_pool,
        token_to_kv_pool=SimpleNamespace(layers_mapping={3: (0, True)}, translate_loc_from_full_to_swa=mapping.take),
        sglang_cpu_layer=SimpleNamespace(layer_id=3, logit_cap=cap),
        sglang_cpu_sinks=sinks,
    )
    prefixes, counts = (torch.tensor(column) for column in zip(*lengths, strict=True))
    out = torch.zeros_like(query)
    common = (backend, query, out, *caches, table, torch.arange(len(lengths)), prefixes + counts)
    options = {"scaling": SCALE, "enable_gqa": True, "sliding_window_size": window}
    if decode:
        torch_attention.make_decode(None)(*common, None, **options)
    else:
        torch_attention.make_extend(None)(*common, prefixes, counts, None, **options)
    return out, torch.cat(wanted)


SINKS = torch.tensor([0.5, -1.0, 3.0, 0.0])


@pytest.mark.parametrize(("window", "sinks"), [(16, None), (16, SINKS), (None, SINKS)])
@pytest.mark.parametrize("invariant", [False, True])
def test_prefill_applies_the_sliding_window_and_sinks(monkeypatch, window, sinks, invariant) -> None:
    monkeypatch.setattr(torch_attention, "QUERIES", 20)
    monkeypatch.setattr(batch_invariance, "enabled", lambda: invariant)
    torch.testing.assert_close(*attended([(0, 70), (90, 1), (100, 33), (3, 5)], window, sinks), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize(("window", "sinks"), [(16, None), (16, SINKS), (None, SINKS)])
def test_a_decode_step_applies_the_sliding_window_and_sinks(window, sinks) -> None:
    torch.testing.assert_close(*attended([(0, 1), (90, 1), (16, 1)], window, sinks, True), rtol=1e-4, atol=1e-5)


@pytest.mark.parametrize("window", [16, None])
def test_the_logit_cap_applies_to_attention_scores(window) -> None:
    """The cap is low enough to affect most scores."""
    torch.testing.assert_close(*attended([(0, 70), (90, 1)], window, None, cap=1.0), rtol=1e-4, atol=1e-5)
    torch.testing.assert_close(*attended([(0, 1), (90, 1)], window, None, True, 1.0), rtol=1e-4, atol=1e-5)


def test_a_draft_token_attends_only_to_its_ancestors_and_its_window() -> None:
    # 10 context tokens, then a draft tree: a root with two children, of which the first has one child.
    tree = torch.tensor([[1, 0, 0, 0], [1, 1, 0, 0], [1, 0, 1, 0], [1, 1, 0, 1]], dtype=torch.bool)
    visible = torch_attention._visible(7, 10, 14, 3, tree)
    assert [(row.nonzero().flatten() + 7).tolist() for row in visible] == [
        [7, 8, 9, 10],
        [8, 9, 10, 11],
        [8, 9, 10, 12],
        [9, 10, 11, 13],
    ]


def test_layers_without_a_window_or_sinks_fall_back_to_sglang() -> None:
    backend = SimpleNamespace(sglang_cpu_sinks=None)
    extend = torch_attention.make_extend(lambda *_, **options: options["sliding_window_size"])
    assert extend(backend, *[None] * 9, sliding_window_size=None) is None
