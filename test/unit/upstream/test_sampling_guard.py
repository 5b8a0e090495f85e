"""A request without a valid token is aborted alone. Uses SGLang's sampler, penalizers and grammars."""

from __future__ import annotations

from array import array
from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest
import torch

from kevlar_testing.release_lines import needs_1_0_2
from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.layers import sampler as upstream  # noqa: E402
from sglang.srt.managers.schedule_batch import FINISH_ABORT, Req  # noqa: E402
from sglang.srt.sampling.sampling_params import SamplingParams  # noqa: E402

from sglang_kevlar.core.finish_reasons import is_non_finite  # noqa: E402
from sglang_kevlar.upstream import contract, sampling_guard  # noqa: E402
from sglang_kevlar.upstream.adapter import hooks_api  # noqa: E402

VOCABULARY = 8
NOTHING, NAN, INFINITE = float("-inf"), float("nan"), float("inf")


def hook(name: str) -> Any:
    """Our function for this method of SGLang."""
    (found,) = (each for each in hooks_api.hooks() if each.feature == "sampling-guard" and each.target.endswith(name))
    return found.function


def sampling(rows: int, **changes: Any) -> Any:
    fields: dict[str, Any] = {
        "is_all_greedy": False,
        "temperatures": torch.ones(rows, 1),
        "top_ps": torch.full((rows,), 0.9),
        "top_ks": torch.full((rows,), VOCABULARY),
        "min_ps": torch.zeros(rows),
        "need_top_p_sampling": False,
        "need_top_k_sampling": False,
        "need_min_p_sampling": False,
        "has_custom_logit_processor": False,
        "sampling_seed": None,
        "sampling_mask_batch_indices": None,
        "sampling_support_logprobs_capture_indices": None,
        "grammars": None,
        "max_top_k": None,
        "vocab_size": VOCABULARY,
    }
    info = SimpleNamespace(**(fields | changes))
    from sglang.srt.sampling.sampling_batch_info import SamplingFacts

    info.facts = SamplingFacts(all_greedy=info.is_all_greedy, need_top_p=info.need_top_p_sampling)
    info.sampling_seeds = None
    return info


@pytest.fixture
def hooked(monkeypatch: pytest.MonkeyPatch) -> upstream.Sampler:
    """SGLang's sampler with our hooks, without a process group."""
    sampler = upstream.Sampler.__new__(upstream.Sampler)
    torch.nn.Module.__init__(sampler)
    sampler.rl_on_policy_target = None
    sampler.enable_deterministic = True  # with torch's softmax
    sampler.use_log_softmax_logprob = sampler.use_ascend_backend = sampler.use_mlu_backend = False
    execution = SimpleNamespace(kernel=SimpleNamespace(sampling_backend="pytorch"))
    monkeypatch.setattr(upstream, "get_exec", lambda: execution)
    assert contract.holds("sampling-guard")  # the result is cached, and the replacement below would change it
    forward = upstream.Sampler.forward
    monkeypatch.setattr(upstream.Sampler, "forward", lambda *args: hook("Sampler.forward")(forward, *args))
    return sampler


def run(sampler: upstream.Sampler, logits: list[list[float]], info: Any) -> list[int]:
    """The tokens of a step, as the scheduler's model worker returns them."""
    output = SimpleNamespace(next_token_logits=torch.tensor(logits))

    def forward() -> Any:
        tokens = sampler.forward(output, info, False, [], [], torch.zeros(len(logits), dtype=torch.int64))
        return SimpleNamespace(logits_output=output, next_token_ids=tokens)

    worker = SimpleNamespace(forward_batch_generation=forward)
    sampling_guard.mark_results(worker)
    return worker.forward_batch_generation().next_token_ids.tolist()


@pytest.mark.parametrize("how", ["plain", "top_p", "greedy"])
@pytest.mark.parametrize("bad", [[NOTHING] * VOCABULARY, [NAN] * VOCABULARY, [0.0] * 7 + [NAN], [INFINITE] + [0.0] * 7])
def test_only_rows_without_a_valid_token_are_marked(hooked: upstream.Sampler, how: str, bad: list[float]) -> None:
    sure = [NOTHING] * 5 + [1.0] + [NOTHING] * 2
    info = sampling(3, is_all_greedy=how == "greedy", need_top_p_sampling=how == "top_p")
    marker = sampling_guard.IMPOSSIBLE if bad == [NOTHING] * VOCABULARY else sampling_guard.NON_FINITE
    assert run(hooked, [sure, bad, sure], info) == [5, marker, 5]
    assert run(hooked, [sure, sure], sampling(2)) == [5, 5]  # no state is left from the previous step


def test_the_next_pass_gets_no_markers() -> None:
    output = SimpleNamespace(kevlar_impossible=torch.tensor([[0], [sampling_guard.IMPOSSIBLE]]))
    result = SimpleNamespace(logits_output=output, next_token_ids=torch.tensor([3, 0]))
    sampling_guard._mark(result)
    given: list[int] = []
    sampling_guard.relay(lambda _, __, ___, each: given.extend(each.next_token_ids.tolist()), None, None, None, result)
    assert given == [3, 0] and result.next_token_ids.tolist() == [3, sampling_guard.IMPOSSIBLE]


def test_only_the_invalid_token_of_a_draft_path_is_marked() -> None:
    tokens = torch.tensor([1, 2, 3, 4, 5, 6])
    flags = torch.tensor([[0, sampling_guard.IMPOSSIBLE], [0, 0]])
    result = SimpleNamespace(logits_output=SimpleNamespace(kevlar_impossible=flags), next_token_ids=tokens)
    sampling_guard._mark(result)
    assert result.next_token_ids.tolist() == [1, sampling_guard.IMPOSSIBLE, 3, 4, 5, 6]
    assert tokens.tolist() == [1, 2, 3, 4, 5, 6]


def verify_block(logits: list[list[float]], accepted: list[int], layout: Any = None) -> list[int]:
    """The tokens of a step of DFLASH, DSPARK or DFLY with two rows for each request, as the scheduler gets them."""
    from sglang.srt.model_executor.forward_mode import ForwardMode
    from sglang.srt.sampling.sampling_pipeline import VerifyStep
    from sglang.srt.sampling.verify_accept import BlockAccept
    from sglang.srt.sampling.verify_rows import VerifyRows

    facts = SimpleNamespace(edits_logits=False, custom_logit_processor=False)
    info = SimpleNamespace(facts=facts, penalties=None)
    batch = SimpleNamespace(sampling_info=info, forward_mode=ForwardMode.TARGET_VERIFY, return_logprob=False)
    tokens, lengths = torch.ones(len(accepted), 2, dtype=torch.int64), torch.tensor(accepted)
    step = VerifyStep(batch, VerifyRows.block(tokens), watermark=None)
    output = SimpleNamespace(next_token_logits=torch.tensor(logits), next_token_logits_layout=layout)

    guarded, _ = hook("VerifyStep.adjust")(VerifyStep.adjust, step, output, host_tree=None, barrier=None)
    assert guarded.isfinite().all()
    accept = BlockAccept(tokens, lengths, lengths - 1, tokens[:, -1], lengths)
    hook("VerifyStep.commit")(VerifyStep.commit, step, accept, logits_output=output)
    result = SimpleNamespace(logits_output=output, next_token_ids=tokens.flatten())
    sampling_guard._mark(result)
    return result.next_token_ids.tolist()


def test_an_invalid_row_of_a_block_of_drafts_is_marked_only_if_it_yields_a_token() -> None:
    valid, nan, masked = [0.0, 1.0], [0.0, NAN], [NOTHING, NOTHING]
    tokens = verify_block([valid, nan, valid, nan, masked, valid], accepted=[2, 1, 1])
    assert tokens == [1, sampling_guard.NON_FINITE, 1, 1, sampling_guard.IMPOSSIBLE, 1]
    assert verify_block([valid, valid], accepted=[2]) == [1, 1]


def test_a_nan_in_any_shard_of_the_vocabulary_marks_its_row() -> None:
    invalid_on_other_rank = torch.tensor([[0.0], [0.0], [0.0], [1.0]])
    group = SimpleNamespace(all_reduce=lambda own: own + invalid_on_other_rank)
    layout = SimpleNamespace(kind="vocab", process_group=lambda: group)
    tokens = verify_block([[0.0], [NAN], [0.0], [0.0]], accepted=[2, 2], layout=layout)
    assert tokens == [1, sampling_guard.NON_FINITE, 1, sampling_guard.NON_FINITE]


@needs_1_0_2("earlier releases have DFLY only for Hy4 Flash, which uses the sampling pipeline")
def test_an_invalid_row_of_hy4s_greedy_block_is_marked_only_if_it_yields_a_token() -> None:
    from sglang.srt.model_executor.forward_mode import ForwardMode
    from sglang.srt.speculative import dfly_worker_v2

    valid, nan = [0.0, 1.0], [NAN, NAN]
    output = SimpleNamespace(next_token_logits=torch.tensor([valid, nan, valid, nan]), hidden_states=None)
    target = Mock(logits_output=output)
    candidates = torch.tensor([[1, 1], [1, 0]])  # the second request's draft is wrong
    worker = object.__new__(dfly_worker_v2.HY4DFlyWorkerV2)
    vars(worker).update(block_size=2, _commit_state=Mock(), _tp_sync=SimpleNamespace(sync=lambda _site, each: each))
    worker._verify = lambda _batch, _drafts: (target, candidates, None)
    sampling_guard.mark_results(worker)

    lengths = torch.tensor([5, 5])
    drafts = dfly_worker_v2.make_draft_input_v2(bonus_tokens=candidates[:, 0], new_seq_lens=lengths)
    batch = SimpleNamespace(
        forward_mode=ForwardMode.DECODE, is_extend_in_batch=False, spec_info=drafts, seq_lens=lengths
    )
    result = worker.forward_batch_generation(batch)
    assert result.accept_lens.tolist() == [2, 1]
    assert result.next_token_ids.tolist()[:3] == [1, sampling_guard.NON_FINITE, 1]
    assert result.next_token_ids[3] >= 0


def penalize_early_end(end: int, logits: list[torch.Tensor]) -> None:
    """Apply the penalty of ``min_new_tokens``, as our hook leaves it."""
    additive = torch.zeros(1, VOCABULARY).index_fill_(1, torch.tensor([end]), NOTHING)
    hook("._build_logit_penalties")((additive, None), None)
    for row in logits:
        row += additive


@pytest.mark.parametrize("temperature", [1e-6, 1.0, 1e300])
def test_a_completed_grammar_allows_eos_despite_min_new_tokens(temperature: float) -> None:
    end = 2
    tokenizer = SimpleNamespace(eos_token_id=end, additional_stop_token_ids=None)
    params = SamplingParams(min_new_tokens=5, temperature=temperature, repetition_penalty=1e-300)
    req = SimpleNamespace(sampling_params=params, eos_token_ids=None, tokenizer=tokenizer, custom_logit_processor=None)
    sampling_guard.check_parameters(req)  # type: ignore[arg-type]
    free, complete = torch.zeros(2, 1, VOCABULARY)
    penalize_early_end(end, [free, complete])
    complete[0, [token for token in range(VOCABULARY) if token != end]] = NOTHING  # the grammar's mask
    for logits, chance in ((free, 0.0), (complete, 1.0)):
        assert sampling_guard.guard(logits) is None
        assert torch.softmax(logits / torch.tensor([[params.temperature]]), -1)[0, end] == chance


def request(tokens: list[int], **params: Any) -> Req:
    req = Req.__new__(Req)
    req.output_ids = array("q", tokens)
    req.sampling_params = SamplingParams(**params)
    req.custom_logit_processor = req.input_embeds = req.lora_id = req.finished_len = req.finished_reason = None
    req.vocab_size = VOCABULARY
    req.grammar = object() if params.keys() & {"json_schema", "regex"} else None
    return req


@pytest.mark.parametrize(
    ("params", "status", "words"),
    [
        ({"json_schema": '{"$ref": "#"}'}, 400, ["the grammar (json_schema) of this request excludes all"]),
        (
            {"regex": "a", "logit_bias": {"5": -1e39}},
            400,
            ["the grammar (regex) and logit_bias of this request exclude all"],
        ),
        ({}, 500, ["not a number"]),
    ],
)
def test_the_request_is_aborted_after_its_last_valid_token_with_the_cause(
    params: dict[str, Any], status: int, words: list[str]
) -> None:
    req = request([3, 4, sampling_guard.IMPOSSIBLE], **params)
    original = Req._check_vocab_boundary_finish
    assert sampling_guard.end_impossible(original, req, req.output_ids[-2:])
    assert req.output_ids_through_stop.tolist() == [3, 4]
    assert isinstance(req.finished_reason, FINISH_ABORT) and req.finished_reason.status_code == status
    assert all(word in req.finished_reason.message for word in ["after 2 output tokens", *words])
    assert not sampling_guard.end_impossible(original, request([3, 4]), [4])


@pytest.mark.parametrize(("params", "status"), [({"regex": "a"}, 500), ({"logit_bias": {"5": 1.0}}, 400), ({}, 500)])
def test_nan_is_reported_as_such_whatever_restricts_the_request(params: dict[str, Any], status: int) -> None:
    req = request([3, sampling_guard.NON_FINITE], **params)
    assert sampling_guard.end_impossible(Req._check_vocab_boundary_finish, req, req.output_ids[-1:])
    reason = req.finished_reason.to_json()
    assert is_non_finite(reason) and reason["status_code"] == status and "not a number" in reason["message"]


@pytest.mark.parametrize(("allowed", "kept"), [((3, 4), [3, 4, sampling_guard.IMPOSSIBLE]), ((3,), [3])])
def test_a_marker_is_not_passed_to_the_grammar(allowed: tuple[int, ...], kept: list[int]) -> None:
    """If the grammar rejected an earlier token, that rejection is why the request ends."""
    req = SimpleNamespace(grammar=SimpleNamespace(is_terminated=lambda: False))

    def result(tokens: list[int]) -> Any:
        return tokens, None  # with the grammar's error

    def accept(_: Any, __: Any, tokens: list[int]) -> Any:
        assert sampling_guard.IMPOSSIBLE not in tokens
        return result([token for token in tokens if token in allowed])

    accept_possible = hook("._accept_grammar_tokens")
    assert accept_possible(accept, None, req, [3, 4, sampling_guard.IMPOSSIBLE]) == result(kept)
    assert accept_possible(accept, None, req, sampling_guard.IMPOSSIBLE) == result([sampling_guard.IMPOSSIBLE])
