"""Failover on one GPU with speculative decoding, images, sliding windows, recurrent states or DP attention.

The cases and the kill are those of `test/e2e`. KV reuse is not checked, because these pools persist only on CPUs.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from kevlar_testing.e2e.images import about, png
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.speculation import ALGORITHMS, flags_of
from kevlar_testing.e2e.streams import through_a_kill
from kevlar_testing.e2e.token_requests import assert_same, flush, request, run_all, tokens
from kevlar_testing.gpu.on_devices import KERNELS, NO_ASSERTIONS, POOL

#: As in `test_failover_on_devices.py`.
FLAGS = [*KERNELS, *POOL, "--gpu-id-step", "0", "--chunked-prefill-size", "4096"]
#: Otherwise SGLang stores part of the recurrent state in half precision.
ENVIRONMENT = {"SGLANG_MAMBA_CONV_DTYPE": "float32", **dict([NO_ASSERTIONS])}
NEW_TOKENS = 400
TEXTS = [request(tokens(length, length), NEW_TOKENS) for length in (40, 300, 900, 1500)]
IMAGES = [about(png(112, 56 + 28 * seed, seed), tokens=NEW_TOKENS) for seed in range(3)]

DRAFTS = {"EAGLE": "EAGLE", "NGRAM": "NGRAM", "MTP": "NEXTN"}
MODELS = {
    "images": "vision-f32",
    "windows": "mellum-f32",
    "gated-states": "qwen3-next-f32",
    "mamba-states": "falcon-h1-f32",
    "attention-parts": "mla-moe-f32",
}


def served(kind: str, models: Path, two_ranks: list[str]) -> tuple[Path, list[str]]:
    """The model and its flags."""
    if kind in DRAFTS:
        flags = flags_of(models, DRAFTS[kind]).items()
        words = [word for name, value in flags for word in ("--" + name.replace("_", "-"), str(value))]
        return models / ALGORITHMS[DRAFTS[kind]].target, words
    parts = [*two_ranks, "--attn-dp-size", "2", "--ep-size", "2"] if kind == "attention-parts" else []
    return models / MODELS[kind], parts


@pytest.mark.gpu(1)
@pytest.mark.timeout(800)
@pytest.mark.parametrize("kind", [*DRAFTS, *MODELS])
def test_responses_survive_a_kill(models: Path, tmp_path: Path, request: pytest.FixtureRequest, kind: str) -> None:
    two_ranks = request.getfixturevalue("two_ranks") if kind == "attention-parts" else []
    model, flags = served(kind, models, two_ranks)
    cases = [*TEXTS, *IMAGES] if kind == "images" else TEXTS
    with Server(model, tmp_path / "log", *FLAGS, *flags, env=ENVIRONMENT) as server:
        run_all(server, cases)  # warm-up: JIT compilation would count as latency
        flush(server)
        expected = run_all(server, cases)
        flush(server)
        answers = through_a_kill(server, cases)
        assert_same(expected, answers)
        assert any(answer.redirects for answer in answers), "the kill came too late"
