"""The requests by which an external worker resumes a response that another worker started."""

from __future__ import annotations

import json
from array import array
from dataclasses import replace
from types import SimpleNamespace

import pytest
from sglang.srt.managers.io_struct import GenerateReqInput

from kevlar_testing.fakes.frontend_fakes import SamplingParams, TokenizedGenerateReqInput
from kevlar_testing.plugins.tiers import NOT_APPLICABLE
from kevlar_testing.release_lines import needs_1_0_2
from sglang_kevlar.core.group_source import CannotSendError
from sglang_kevlar.core.resume_state import ResumeState
from sglang_kevlar.router.shared.errors import CannotResumeError
from sglang_kevlar.router.token_mode.resume.body import asked
from sglang_kevlar.router.token_mode.resume.continuation import next_segment
from sglang_kevlar.router.token_mode.resume.model import Model
from sglang_kevlar.router.workers.server_info import ServerFacts, facts_of
from sglang_kevlar.upstream.reasoning_markers import Markers
from sglang_kevlar.worker.messages import as_resumed

EOS, THINK_END = 0, (90, 91)
PROMPT = [7, 8, 9]


class Letters:
    """A tokenizer with a character for each token."""

    def __len__(self) -> int:
        return 256

    def encode(self, text, **_):
        return [ord(c) for c in text]

    def decode(self, tokens, **_):
        return "".join(map(chr, tokens))


MODEL = Model(Letters(), frozenset({EOS}), THINK_END, Markers(start=b"<(", implicit_ends=[b"{"]))
NEW_SERVER = ServerFacts("1.0.2", 1000, {}, obeys_seeds=True)
SERVER = ServerFacts("0.5.23", 1000, {}, obeys_seeds=True)
UNSEEDED_SERVER = ServerFacts("0.5.23", 1000, {}, obeys_seeds=False)


def request(sampling=None, **fields):
    params = SamplingParams(**{"max_new_tokens": 100, "temperature": 0, **(sampling or {})})
    params.normalize(Letters())
    required = dict.fromkeys(("input_text", "input_embeds", "mm_inputs", "token_type_ids", "token_ids_logprob"))
    common = {"return_logprob": False, "logprob_start_len": -1, "top_logprobs_num": 0, "stream": True}
    return TokenizedGenerateReqInput(
        **{**required, **common, "rid": "r", "input_ids": array("q", PROMPT), "sampling_params": params, **fields}
    )


def part(message, tokens=(), server=SERVER, **how):
    tokens = [ord(token) if isinstance(token, str) else token for token in tokens]
    return next_segment(message, asked(message, None, server), tokens, MODEL, server, **how)


def test_new_request_has_the_clients_fields_and_no_defaults() -> None:
    given = {"top_p": 0.5, "stop": ["END"], "stop_token_ids": [4], "temperature": 0.7, "sampling_seed": 3, "n": 2}
    made = part(request(given, return_logprob=True, top_logprobs_num=2, priority=0, extra_key="a"))
    expected = {"max_new_tokens": 100, "top_p": 0.5, "stop": ["END"], "stop_token_ids": [4]}
    assert made.body == {
        "rid": "r",
        "input_ids": PROMPT,
        "return_logprob": True,
        "top_logprobs_num": 2,
        "priority": 0,
        "extra_key": "a",
        "sampling_params": expected | {"temperature": 0.7, "sampling_seed": 3},
    }
    assert json.loads(json.dumps(made.body)) == made.body
    assert made.offset == 0 and not made.approximate and made.last


def test_every_api_field_is_sent_under_its_own_name() -> None:
    names = set(GenerateReqInput.__dataclass_fields__)
    message = request(custom_logit_processor="p", require_reasoning=True, return_hidden_states=True, no_logs=True)
    assert asked(message, None, SERVER).keys() <= names


def test_field_unknown_to_the_worker_is_not_dropped() -> None:
    old = ServerFacts("0.5.10", 1000, {}, fields={"/generate": frozenset({"rid"})})
    with pytest.raises(CannotSendError, match=r"extra_key: SGLang 0\.5\.10 does not support it"):
        asked(request(extra_key="a"), None, old)


@pytest.mark.parametrize("is_default", [False, True])
def test_watermarked_response_is_replayed_or_marked_approximate(is_default) -> None:
    if "watermark" not in SamplingParams.__struct_fields__:
        pytest.skip(f"{NOT_APPLICABLE}: this release has no watermarks")
    fields = {} if is_default else {"watermark": {"enabled": True}}
    message = request({"temperature": 0.8, "sampling_seed": 3, **fields})
    info = {"watermark_default_enabled": is_default}
    assert part(message, "abcabcabc", replace(SERVER, info=info)).offset == 0
    assert part(message, "abcabcabc", replace(UNSEEDED_SERVER, info=info)).approximate.startswith("watermark: ")


def test_greedy_response_resumes_after_its_tokens() -> None:
    made = part(request({"min_new_tokens": 5}), "ab")
    assert made.body["input_ids"] == [*PROMPT, 97, 98]
    assert made.body["sampling_params"]["max_new_tokens"] == 98
    assert made.body["sampling_params"]["min_new_tokens"] == 3
    assert (made.offset, made.approximate) == (2, "")


@pytest.mark.parametrize(("late", "counted"), [(True, {9: 1, 97: 2}), (False, {97: 2, 98: 1})])
def test_frequency_penalty_is_sent_as_logit_bias(late, counted) -> None:
    server = ServerFacts("0.5.23", 1000, {}, counts_late=late)
    made = part(request({"frequency_penalty": 0.5, "logit_bias": {"97": 1.0}}), "aab", server)
    bias = {int(token): value for token, value in made.body["sampling_params"]["logit_bias"].items()}
    assert bias == {token: -0.5 * count + (token == 97) for token, count in counted.items()}
    assert not made.approximate


@pytest.mark.parametrize("penalty", [{"presence_penalty": 1.5}, {"repetition_penalty": 1.2}])
def test_non_additive_penalty_replays_a_deterministic_request(penalty) -> None:
    for repeats in ({"temperature": 0}, {"temperature": 1.0, "sampling_seed": 5}):
        made = part(request(penalty | repeats), "ab")
        assert made.body["input_ids"] == PROMPT and made.offset == 0 and not made.approximate
        other = part(request(penalty | repeats), "ab", no_replay_reason="it differed")
        assert other.offset == 2 and "it differed" in other.approximate
    for drawn, server in (({"temperature": 1.0}, SERVER), ({"temperature": 1.0, "sampling_seed": 5}, UNSEEDED_SERVER)):
        made = part(request(penalty | drawn), "ab", server)
        assert made.offset == 2 and made.approximate.startswith(next(iter(penalty)))


def test_grammar_resumes_mid_response() -> None:
    made = part(request({"regex": "abc*"}), "ab")
    given = made.body["sampling_params"]
    assert "regex" not in given and given["ebnf"].startswith("root ::= ")
    unread = ServerFacts("0.5.23", 1000, {}, reads_ebnf=False)
    assert part(request({"regex": "abc*"}), "ab", unread).offset == 0
    with pytest.raises(CannotResumeError, match="cannot read the remaining grammar"):
        part(request({"regex": "abc*", "temperature": 1.0}), "ab", unread)


def test_grammar_applies_once_reasoning_has_ended() -> None:
    message = request({"regex": "abc*", "custom_params": {"thinking_budget": 10}}, require_reasoning=True)
    within = part(message, "xy")
    assert within.body["require_reasoning"] and within.body["sampling_params"]["regex"] == "abc*"
    assert within.body["sampling_params"]["custom_params"] == {"thinking_budget": 8}
    behind = part(message, ["x", *THINK_END, "a"])
    assert "require_reasoning" not in behind.body and behind.reasoning_tokens == 3
    assert "ebnf" in behind.body["sampling_params"]


def test_a_logit_processor_keeps_its_thinking_budget_because_it_counts_the_prompt() -> None:
    params = {"custom_params": {"thinking_budget": 10}, "temperature": 1.0}
    made = part(request(params, require_reasoning=True, custom_logit_processor="p"), "xy")
    assert made.body["sampling_params"]["custom_params"] == {"thinking_budget": 10}


def test_the_workers_default_thinking_budget_is_reduced_replayed_or_named() -> None:
    hiding = replace(SERVER, info={"enable_strict_thinking": True})
    states = [{"env_vars": {"SGLANG_MAX_THINK_TOKENS": "10"}}]
    greedy, sampled = request(require_reasoning=True), request({"temperature": 1.0}, require_reasoning=True)
    made = part(greedy, "xy", replace(hiding, info={**hiding.info, "internal_states": states}))
    assert (made.body["sampling_params"]["custom_params"], made.approximate) == ({"thinking_budget": 8}, "")
    assert part(greedy, "xy", hiding).offset == 0
    assert part(sampled, "xy", hiding).approximate.startswith("SGLANG_MAX_THINK_TOKENS")
    assert not part(sampled, ["x", *THINK_END], hiding).approximate


def test_partial_reasoning_end_marker_is_generated_again() -> None:
    message = request({"regex": "abc*"}, require_reasoning=True)
    assert part(message, ["x", THINK_END[0]]).offset == 1
    assert part(message, ["x", THINK_END[0], "y"]).offset == 3


def test_a_grammar_may_end_before_min_new_tokens() -> None:
    """An unmodified server would mask the stop token where the grammar allows nothing else, and crash."""
    message = request({"regex": "abc*", "min_new_tokens": 10})
    first = part(message)
    given = first.body["sampling_params"]
    assert "min_new_tokens" not in given and given["max_new_tokens"] == 10 and not first.last
    assert given["logit_bias"][str(EOS)] < -1000
    rest = part(message, "ab" + "c" * 8)
    assert rest.last and "logit_bias" not in rest.body["sampling_params"]
    assert rest.body["sampling_params"]["max_new_tokens"] == 90
    whole = part(message, server=ServerFacts("0.5.23", 1000, {}, reads_ebnf=False))
    assert whole.last and whole.body["sampling_params"]["min_new_tokens"] == 10


def test_request_for_routed_experts_cannot_resume_after_its_first_token() -> None:
    message = request(return_routed_experts=True)
    assert part(message).offset == 0
    with pytest.raises(CannotResumeError, match="return_routed_experts"):
        part(message, "a")


def test_image_urls_are_sent_to_the_worker_unchanged() -> None:
    image = SimpleNamespace(url="data:image/png;base64,AAAA")
    original = SimpleNamespace(image_data=[image, "http://a/b.png"], modalities=["image"], lora_path=None)
    body = asked(request(mm_inputs=object()), original, SERVER)
    assert body["image_data"] == [image.url, "http://a/b.png"] and body["modalities"] == ["image"]


def test_resume_state_adds_no_field_to_the_request_body() -> None:
    message = as_resumed(request(), ResumeState(output_ids=array("q", [1])))
    assert asked(message, None, SERVER) == {"rid": "r"}


def test_same_served_name_identifies_a_model_in_another_directory():
    infos = [{"model_path": path, "tokenizer_path": path, "served_model_name": "m"} for path in ("/a/m", "/b/m")]
    one, other = map(facts_of, infos)
    assert one.difference(other) == ""
    unnamed = facts_of({"model_path": "/b/m", "tokenizer_path": "/b/m", "served_model_name": "/b/m"})
    assert "(/a/m, /b/m)" in one.difference(unnamed)
    assert one.difference(facts_of({**infos[1], "tokenizer_path": "/c"})) == "tokenizer_path is the model's and not /c"


def test_tokens_beyond_the_longest_prompt_are_generated_again() -> None:
    server = ServerFacts("1.0.1", 1000, {}, info={"max_req_input_len": len(PROMPT) + 2})
    made = part(request(), "abcde", server)
    assert (made.offset, made.body["input_ids"], made.body["sampling_params"]["max_new_tokens"]) == (
        2,
        [*PROMPT, 97, 98],
        98,
    )
    with pytest.raises(CannotResumeError, match="end of the context"):
        part(request(), "abcde", server, no_replay_reason="a replay differed")


IGNORED_STOP = {"stop": ["END"], "ignore_stop_in_reasoning": True}


@needs_1_0_2("initial_reasoning_state")
@pytest.mark.parametrize(
    ("initial", "tokens", "state", "offset", "reasoning_tokens"),
    [
        ("open", "ab", "open", 2, 2),
        ("open", ["a", *THINK_END, "b"], "closed", 4, 3),
        ("open", ["a", THINK_END[0]], "open", 1, 1),
        ("open", "a{b", "closed", 3, 1),
        ("closed", "ab", "closed", 2, 0),
        ("self_opened", "<(a", "open", 3, 3),
        ("self_opened", "<", "self_opened", 0, 0),
        ("self_opened", "a<(", "closed", 3, 0),
    ],
)
def test_the_next_worker_starts_in_the_reasoning_state_that_the_tokens_have_reached(
    initial, tokens, state, offset, reasoning_tokens
) -> None:
    made = part(request(IGNORED_STOP, initial_reasoning_state=initial), tokens, NEW_SERVER)
    assert (made.body["initial_reasoning_state"], made.offset, made.approximate) == (state, offset, "")
    assert made.reasoning_tokens == made.stops_start == reasoning_tokens
    assert made.body["sampling_params"]["ignore_stop_in_reasoning"]


@needs_1_0_2("initial_reasoning_state")
@pytest.mark.parametrize(
    ("initial", "stop", "is_approximate"), [("open", [], False), ("closed", ["END"], False), ("open", ["END"], True)]
)
def test_an_older_worker_gets_no_field_that_the_frontend_derives_for_chats(initial, stop, is_approximate) -> None:
    made = part(request(IGNORED_STOP | {"stop": stop}, initial_reasoning_state=initial))
    assert not {"initial_reasoning_state", "ignore_stop_in_reasoning"} & {*made.body, *made.body["sampling_params"]}
    assert made.approximate.startswith("ignore_stop_in_reasoning: SGLang 0.5.23") == is_approximate


@needs_1_0_2("stop_token_ids_only")
def test_min_new_tokens_under_a_grammar_does_not_suppress_an_eos_that_is_no_stop() -> None:
    given = {"regex": "a+", "min_new_tokens": 3, "stop_token_ids": [4], "stop_token_ids_only": True}
    assert list(part(request(given), server=NEW_SERVER).body["sampling_params"]["logit_bias"]) == ["4"]
