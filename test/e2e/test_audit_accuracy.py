"""Audits find subtle corruption in a real model, and raise no false alarm. `-s` prints the differences they measure."""

from __future__ import annotations

import functools
import itertools
import os
import random
import re
import statistics
import subprocess
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import httpx
import numpy as np
import pytest
import torch
from transformers import AutoTokenizer

from kevlar_testing import warm
from kevlar_testing.e2e.audits import ctl, flush, one_of_three_workers_is_named
from kevlar_testing.e2e.corruption import (
    CachedKv,
    Clients,
    audit,
    findings,
    generate,
    wait_repaired,
    zero_shared_weights,
)
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.single_group import PERSISTENT
from kevlar_testing.e2e.token_requests import tokens
from sglang_kevlar.integrity.scores import HALF_FLOOR

REPOSITORY = Path(__file__).parents[2]
BF16 = ("--dtype", "bfloat16", "--max-total-tokens", "8192")
MATRIX = "layers.10.mlp.down_proj.weight"
PREFIX_TOKENS = 560


@functools.cache
def smollm2() -> Path:
    fetch = [sys.executable, str(REPOSITORY / "tools" / "make_smollm2.py")]
    return Path(subprocess.run(fetch, check=True, capture_output=True, text=True).stdout.strip())


@functools.cache
def prose() -> list[int]:
    """Real text, in the tokens of SmolLM2."""
    text = "\n".join(page.read_text() for page in sorted((REPOSITORY / "docs").glob("[dg]*/*.md")))
    return AutoTokenizer.from_pretrained(smollm2()).encode(text, verbose=False)


# ---- corruption is found


def in_all_groups(server: Server, prefix: list[int], damage: Callable[[CachedKv], None]) -> None:
    for group in range(server.groups):
        damage(CachedKv(server, group, prefix, torch.bfloat16))


def cache_in_all_groups(server: Server, prompt: list[int]) -> None:
    for group in range(server.groups):
        others = set(range(server.groups)) - {group}
        for other in others:
            httpx.post(f"{server.url}/kevlar/groups/{other}/drain").raise_for_status()
        generate(server.url, [prompt], 0, 1)
        for other in others:
            httpx.post(f"{server.url}/kevlar/groups/{other}/undrain").raise_for_status()


@pytest.mark.parametrize("groups", [pytest.param(1, marks=pytest.mark.slow), pytest.param(2, marks=pytest.mark.soak)])
@pytest.mark.timeout(3600)
def test_subtle_corruption_of_smollm2_is_found_within_three_audits(tmp_path: Path, groups: int) -> None:
    prefix, other = prose()[:PREFIX_TOKENS], prose()[5000 : 5000 + PREFIX_TOKENS]
    prompts = [prefix + prose()[PREFIX_TOKENS : PREFIX_TOKENS + 34] + [token] for token in (198, 28, 30)]

    def foreign_half(server: Server) -> None:
        cache_in_all_groups(server, [*other, 198])
        for group in range(groups):
            own, foreign = (CachedKv(server, group, each, torch.bfloat16) for each in (prefix, other))
            own.copy_second_half_from(foreign)

    damages = {
        "one layer is noise": lambda server: in_all_groups(server, prefix, lambda kv: kv.fill_with_noise(15)),
        "the first page is zero": lambda server: in_all_groups(server, prefix, CachedKv.zero_first_page),
        "half is another request's": foreign_half,
        "all KV is noise": lambda server: in_all_groups(server, prefix, CachedKv.fill_with_noise),
        "one weight matrix is zero": lambda server: zero_shared_weights(server, MATRIX),
    }
    with Server(smollm2(), tmp_path / "log", *BF16, *PERSISTENT, "--on-corruption", "restart", groups=groups) as server:
        expected = [generate(server.url, prompts, number, 4) for number in range(len(prompts))]

        def error_of(response) -> float:
            return float(np.abs(np.subtract(response.logprobs, expected[response.prompt].logprobs)).mean())

        assert "corrupt" not in {row["result"] for row in audit(server)}
        for name, damage in damages.items():
            earlier = len(findings(server))
            flush(server)  # concurrent requests may have left a second copy of the prefix
            cache_in_all_groups(server, prompts[0])
            with Clients(2, lambda number: generate(server.url, prompts, number % len(prompts), 4)) as clients:
                clients.next_responses(2)
                damage(server)
                worst = max(map(error_of, clients.next_responses(2)))
                audits = 0
                while len(findings(server)) == earlier:
                    assert audits < 3, f"{name}: responses are off by {worst:.3f}, and three audits have not found it"
                    audit(server)
                    audits += 1
                found = wait_repaired(server, earlier)
                after = max(map(error_of, clients.next_responses(3)))
            print(f"| {name} | {found[0]['difference']} | {audits} | {worst:.3f} | {after:.3f} |")
            assert after < HALF_FLOOR
            assert {finding["kind"] for finding in found} == {"known_answer" if "weight" in name else "kv"}


@pytest.mark.soak
@pytest.mark.timeout(1800)
def test_router_identifies_the_smollm2_worker_with_a_zeroed_weight_matrix_among_three(tmp_path: Path) -> None:
    # The router acts only on more than 1 nat. This matrix makes about 9, and `MATRIX` 0.6.
    one_of_three_workers_is_named(smollm2(), "layers.0.mlp.down_proj.weight", "bfloat16", tmp_path, "relay")


# ---- no false alarm


def provoking_prompt(chance: random.Random, text: Sequence[int], length: int) -> list[int]:
    """Ordinary text, or what a client might send to make cached and fresh logprobs differ."""
    begin = chance.randrange(len(text) - length)
    ordinary = list(text[begin : begin + length])
    return chance.choice(
        [
            ordinary,
            ordinary,
            [*text[: length - 34], *ordinary[:34]],  # a shared prefix
            [*text[: length - 34], *ordinary[:34]],
            chance.choices(range(2000), k=length),
            ordinary[:1] * length,
            (ordinary[:3] * length)[:length],
            [*ordinary[: length - 34], *chance.choices(range(3), k=34)],  # special tokens
        ]
    )


def count_healthy_audits(
    server: Server,
    text: Sequence[int],
    wanted: int,
    lengths: tuple[int, int],
    options: Sequence[dict] = ({},),
    disturbances: Sequence[Callable[[], None]] = (),
) -> None:
    """Audit until ``wanted`` audits have a result. One request for each group runs beside each round of audits, and
    each disturbance happens once."""

    def send(number: int) -> None:
        chance = random.Random(number)
        prompt = provoking_prompt(chance, text, chance.randrange(*lengths))
        # Only after a long output does a probe read KV that decode steps have written.
        sampling = {"max_new_tokens": chance.choice([1, 1, 1, 1, 2, 2, 4, 48]), "temperature": chance.choice([0, 1.5])}
        if chance.random() < 0.1:
            sampling |= {"max_new_tokens": 16, "logit_bias": {"70": 100}}  # the response collapses
        salt = chance.choice([None, None, None, "a", "b"])
        fields = {"return_logprob": False, "sampling_params": sampling, "cache_salt": salt, **chance.choice(options)}
        generate(server.url, [prompt], 0, 0, **fields)

    results, differences, left, numbers = Counter(), [], list(disturbances), itertools.count()
    with ThreadPoolExecutor(server.groups) as clients:
        while len(differences) < wanted or left or not results["kv", "healthy"]:
            requests = [clients.submit(send, next(numbers)) for _ in range(server.groups)]
            if left and len(differences) >= wanted * (1 - len(left) / (len(disturbances) + 1)):
                left.pop(0)()
            rows = audit(server)
            results.update((row["kind"], row["result"]) for row in rows)
            differences += [row["difference"] for row in rows if row["result"] == "healthy"]
            assert findings(server) == []
            assert results.total() < 100 + 3 * wanted, results
            for request in requests:
                request.result()
    assert "An audit of worker group" not in server.log.read_text()
    print(f"{dict(results)}; differences: median {statistics.median(differences):.4f}, max {max(differences):.4f}")


def maintenance(server: Server, weights: Path, other_weights: Path) -> list[Callable[[], None]]:
    def update(path: Path, **fields) -> None:
        body = {"model_path": str(path), **fields}
        assert httpx.post(f"{server.url}/update_weights_from_disk", json=body, timeout=300).json()["success"]

    def crash() -> None:
        server.kill(0)
        server.wait_ready()

    def run_ctl(*arguments: str) -> None:
        result = ctl(server, *arguments)
        assert result.returncode == 0, result.stderr

    def update_without_flush() -> None:
        update(other_weights, flush_cache=False)
        assert {row["result"] for row in audit(server) if row["kind"] == "kv"} == {"inconclusive"}
        update(weights)

    return [
        crash,
        update_without_flush,
        lambda: run_ctl("weights", str(other_weights)),
        lambda: run_ctl("restart", "--all"),
    ]


NGRAM = ("--speculative-algorithm", "NGRAM", "--speculative-num-draft-tokens", "8")
EAGLE = ("--speculative-algorithm", "EAGLE", "--speculative-num-steps", "3", "--speculative-eagle-topk", "1")
EAGLE += ("--speculative-num-draft-tokens", "4", "--speculative-draft-model-path", "{models}/eagle-bf16")
LORA = ("--enable-lora", "--lora-paths", "adapter={models}/lora", "--max-lora-rank", "16")
DP_ATTENTION = ("--tp-size", "2", "--dp-size", "2", "--enable-dp-attention")
#: the model, its flags, and its share of the audits
TINY = {
    "bf16": ("llama-bf16", (), 0.26),
    "adapters": ("llama-bf16", LORA, 0.2),
    "mixture of experts": ("moe-bf16", ("--chunked-prefill-size", "128"), 0.3),
    "ngram": ("llama-bf16", NGRAM, 0.1),
    "eagle": ("llama-bf16", EAGLE, 0.1),
    "sliding windows": ("gpt-oss-bf16", (), 0.02),
    "recurrent states": ("qwen3-next-bf16", (), 0.01),
    "DP attention": ("mla-moe-bf16", DP_ATTENTION, 0.01),
}
AUDITS = [pytest.param(200, marks=pytest.mark.slow), pytest.param(5000, marks=pytest.mark.soak)]


@pytest.mark.parametrize("audits", AUDITS)
@pytest.mark.parametrize("name", TINY)
@pytest.mark.timeout(3600)
def test_no_false_alarm_with_tiny_models(models, other_weights, tmp_path, name: str, audits: int) -> None:
    model, flags, share = TINY[name]
    flags = [flag.format(models=models) for flag in flags]
    with Server(models / model, tmp_path / "log", *BF16, *flags, groups=2 if name == "bf16" else 1) as server:
        options = [{}, {"lora_path": "adapter"}] if name == "adapters" else [{}]
        disturbances = maintenance(server, models / model, other_weights) if name == "bf16" else ()
        count_healthy_audits(server, tokens(20_000, 0), round(audits * share), (100, 300), options, disturbances)


@pytest.mark.soak
@pytest.mark.timeout(7200)
def test_no_false_alarm_with_smollm2(tmp_path: Path) -> None:
    with Server(smollm2(), tmp_path / "log", *BF16, groups=1) as server:
        count_healthy_audits(server, prose(), int(os.environ.get("KEVLAR_AUDITS", "500")), (100, 140))


@pytest.mark.parametrize(
    "audits", [pytest.param(20, marks=pytest.mark.slow), pytest.param(300, marks=pytest.mark.soak)]
)
@pytest.mark.timeout(7200)
def test_in_emulated_fp8_rounding_is_no_finding_and_noise_in_a_shared_prefix_is(tmp_path: Path, audits: int) -> None:
    env = {warm.BROKEN: "emulated_fp8"}
    with Server(smollm2(), tmp_path / "log", *BF16, *PERSISTENT, "--next-epoch", "off", groups=1, env=env) as server:
        assert {(row["state"], row["reason"]) for row in server.status()["features"]} == {("on", "")}
        count_healthy_audits(server, prose(), audits, (100, 110))
        flush(server)
        for token in (198, 28, 30):
            generate(server.url, [[*prose()[:230], token]], 0, 1)
        in_all_groups(server, prose()[:192], CachedKv.fill_with_noise)
        audit(server)
        print(found := wait_repaired(server, 0), re.findall("Audits are calibrated.*", server.log.read_text()))
        assert {finding["kind"] for finding in found} == {"kv"}
