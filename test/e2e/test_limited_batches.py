"""A batch limit makes batches smaller, and changes no result."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

import httpx
import numpy as np
import pytest

from kevlar_testing import stand_ins
from kevlar_testing.e2e import images
from kevlar_testing.e2e.imposed_limits import ImposedLimits
from kevlar_testing.e2e.recommended_kills import DEPLOYMENTS
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import flush, tokens

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

LAUNCH_CHUNK, LIMIT = 1024, 256
FLAGS = ("--next-epoch", "off", "--audit-share", "0", "--chunked-prefill-size", str(LAUNCH_CHUNK))
Json = dict[str, Any]


class Bed:
    def __init__(self, server: Server, limits: ImposedLimits) -> None:
        self.server, self.limits = server, limits

    def run(self, *bodies: Json, route: str = "/generate", **limit: Any) -> list[Json]:
        def post(body: Json) -> Json:
            response = httpx.post(self.server.url + route, json=body, timeout=300)
            assert response.status_code == 200, response.text
            return response.json()

        flush(self.server)
        return self.limits.run([partial(post, body) for body in bodies], **limit)


@contextmanager
def serving(model: Path, folder: Path, *flags: str, **env: str) -> Iterator[Bed]:
    limits = ImposedLimits(folder / "limits")
    with Server(model, folder / "log", *FLAGS, *flags, groups=1, env=limits.environment | env) as server:
        yield Bed(server, limits)
        assert server.status()["failovers"] == []


@pytest.fixture(scope="module")
def bed(models: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Bed]:
    with serving(models / "llama-f32", tmp_path_factory.mktemp("limited"), "--enable-return-hidden-states") as bed:
        yield bed


def prompt(length: int, seed: int = 0, new_tokens: int = 1, **fields: Any) -> Json:
    sampling = {"temperature": 0, "max_new_tokens": new_tokens, "ignore_eos": True}
    return {"input_ids": tokens(length, seed), "sampling_params": sampling, **fields}


def with_hidden_states(length: int, seed: int = 0) -> Json:
    return prompt(length, seed, return_hidden_states=True)


def hidden_states(response: Json) -> Any:
    return response["meta_info"]["hidden_states"][0]


def logprobs(response: Json, name: str) -> Any:
    """As numbers, with 0 where a position has none."""
    return np.nan_to_num(np.array([row for row in response["meta_info"][name] if row], dtype=float))


def assert_close(found: Any, expected: Any) -> None:
    assert np.size(expected) and np.shape(found) == np.shape(expected)
    np.testing.assert_allclose(found, expected, atol=1e-3)


def test_hidden_states_keep_a_row_for_each_token(bed: Bed) -> None:
    (expected,) = bed.run(with_hidden_states(500))
    (found,) = bed.run(with_hidden_states(500), prefill_tokens=LIMIT)
    assert len(hidden_states(found)) == 500
    assert_close(hidden_states(found), hidden_states(expected))


def test_a_scoring_prompt_keeps_the_scores_of_all_its_positions(bed: Bed) -> None:
    scores = {"return_logprob": True, "logprob_start_len": 0, "token_ids_logprob": [70, 71]}
    body = prompt(500, 0, 0, token_indices_to_pool=[10, 300, 499], **scores)
    (expected,) = bed.run(body)
    (found,) = bed.run(body, prefill_tokens=LIMIT)
    assert bed.limits.prefills == [[500]]
    assert_close(logprobs(found, "input_token_ids_logprobs"), logprobs(expected, "input_token_ids_logprobs"))


def test_a_prompt_with_logprobs_is_split_and_keeps_them(bed: Bed) -> None:
    body = prompt(600, 0, 4, return_logprob=True, logprob_start_len=100, top_logprobs_num=2, token_ids_logprob=[70])
    (expected,) = bed.run(body)
    (found,) = bed.run(body, prefill_tokens=LIMIT)
    assert bed.limits.prefills == [[256], [256], [88]]
    for name in ("input_token_logprobs", "input_top_logprobs", "input_token_ids_logprobs", "output_token_logprobs"):
        assert_close(logprobs(found, name), logprobs(expected, name))


def test_only_a_whole_prompt_exceeds_the_limit_and_it_runs_alone(bed: Bed) -> None:
    _, whole, _ = bed.run(prompt(100, 1), with_hidden_states(500, 2), prompt(600, 3), prefill_tokens=LIMIT)
    assert bed.limits.prefills == [[100], [500], [256], [256], [88]]
    assert len(hidden_states(whole)) == 500


def test_a_whole_prompt_shares_a_batch_only_if_it_fits(bed: Bed) -> None:
    bodies = prompt(300, 1), with_hidden_states(100, 2), with_hidden_states(200, 3), prompt(100, 4)
    bed.run(*bodies, prefill_tokens=LIMIT)
    assert bed.limits.prefills == [[256], [44, 100], [200, 56], [44]]


def test_a_whole_prompt_above_the_launchs_chunk_gets_the_launchs_chunks(bed: Bed) -> None:
    (expected,) = bed.run(with_hidden_states(1500))
    assert bed.limits.prefills == [[1024], [476]]
    found, _ = bed.run(with_hidden_states(1500), prompt(300, 1), prefill_tokens=LIMIT)
    assert bed.limits.prefills == [[1024], [476], [256], [44]]
    assert_close(hidden_states(found), hidden_states(expected))


def test_running_requests_leave_a_mixed_batch_room_for_each_kind_of_prompt(models: Path, tmp_path: Path) -> None:
    with serving(models / "llama-f32", tmp_path, "--enable-mixed-chunk", "--enable-return-hidden-states") as bed:
        bed.run(prompt(50, 1, 200), prompt(600, 2), with_hidden_states(500, 3), prefill_tokens=LIMIT)
        assert [batch for batch in bed.limits.prefills if sum(batch) > LIMIT] == [[500, 1]]


def test_without_chunked_prefill_a_limit_keeps_prompts_apart(models: Path, tmp_path: Path) -> None:
    with serving(models / "llama-f32", tmp_path, "--chunked-prefill-size=-1", "--mem-fraction-static=0.2") as bed:
        bed.run(prompt(100, 1), prompt(100, 2), prompt(100, 3), prompt(600, 4), prefill_tokens=LIMIT)
        assert bed.limits.prefills == [[100, 100], [100], [600]]


def test_the_prompts_of_an_embedding_model_stay_whole(models: Path, tmp_path: Path) -> None:
    with serving(models / "llama-f32", tmp_path, "--is-embedding") as bed:
        bodies = [{"input_ids": tokens(length, seed)} for seed, length in enumerate((100, 100, 500))]
        bed.run(*bodies, route="/encode", prefill_tokens=LIMIT)
        assert bed.limits.prefills == [[100, 100], [500]]


def test_a_prompt_with_routed_experts_is_split_and_keeps_them(models: Path, tmp_path: Path) -> None:
    with serving(models / "qwen3-moe-f32", tmp_path, "--enable-return-routed-experts") as bed:
        body = prompt(500, 0, 4, return_routed_experts=True)
        (expected,) = bed.run(body)
        (found,) = bed.run(body, prefill_tokens=LIMIT)
        assert bed.limits.prefills == [[256], [244]]
        assert found["meta_info"]["routed_experts"] == expected["meta_info"]["routed_experts"]


@pytest.mark.parametrize("model", ["vision-f32", "qwen3.5-vision-f32"])
def test_a_picture_is_split_only_if_the_model_is_known_to_read_it_causally(models: Path, tmp_path: Path, model) -> None:
    body = images.about(images.png(640, 640, seed=1), tokens=4, return_logprob=True, stream=False).body
    with serving(models / model, tmp_path) as bed:
        (expected,) = bed.run(body)
        whole = bed.limits.prefills
        assert len(whole) == 1 and whole[0][0] > LIMIT
        (found,) = bed.run(body, prefill_tokens=LIMIT)
        assert bed.limits.prefills[0] == [LIMIT]
        assert_close(logprobs(found, "output_token_logprobs"), logprobs(expected, "output_token_logprobs"))
        bed.run(body, prefill_tokens=LIMIT, architecture="Gemma4ForConditionalGeneration")
        assert bed.limits.prefills == whole


@pytest.mark.parametrize("name", ["qwen3.5-dspark", "gigachat-dflash"])
def test_with_block_drafts_a_request_takes_each_free_place_of_a_small_limit(models: Path, tmp_path: Path, name) -> None:
    deployment, vision_model = DEPLOYMENTS[name], models / "qwen3.5-vision-f32"
    flags = f"--load-format dummy --dtype bfloat16 --max-total-tokens 20480 {deployment.model.flags}".split()
    flags += ["--max-running-requests", "24", *deployment.draft_flags(tmp_path / "draft", vision_model)]
    env = stand_ins.ENVIRONMENT | {"KEVLAR_TEST_STAND_INS": " ".join([*deployment.model.stand_ins, "drafts"])}
    with serving(deployment.model.write(tmp_path / "model", vision_model), tmp_path, *flags, **env) as bed:
        bed.run(prompt(20, 1, 120), *(prompt(20, seed, 8) for seed in (2, 3, 4)), requests=2)
        assert bed.limits.largest_decode_step == 2
        assert bed.limits.running_at_prefills == [0, 1, 1]
