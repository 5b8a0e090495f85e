"""A response's text does not depend on where it failed over. SGLang's own detokenizer stands in for the workers."""

from __future__ import annotations

import json
import random
import re
from array import array
from pathlib import Path
from types import SimpleNamespace

import pytest
from sglang.srt.managers.detokenizer_manager import DetokenizerManager
from tokenizers import Tokenizer, decoders, models, normalizers, trainers
from transformers import AutoTokenizer, PreTrainedTokenizerFast

from kevlar_testing.fakes.detokenized import detokenizer
from kevlar_testing.fakes.frontend_fakes import SamplingParams, tokenized
from kevlar_testing.release_lines import IS_BEFORE_1_0_2, needs_1_0_2
from sglang_kevlar.core.resume_state import ResumeState
from sglang_kevlar.router.shared.text import StopRegexes
from sglang_kevlar.router.token_mode.resume.continuation import Segment
from sglang_kevlar.router.token_mode.resume.events import Event, Meta
from sglang_kevlar.router.token_mode.resume.model import Model
from sglang_kevlar.router.token_mode.resume.response import Row, WorkerResponse
from sglang_kevlar.upstream.adapter import detokenizer_api, outputs_api
from sglang_kevlar.worker.messages import as_resumed

pytestmark = pytest.mark.gate

TEXT = "def main():\n    print('你好 🥹🥹! 今天👩‍🚀天气很好 é')\n" * 2


@pytest.fixture(scope="module")
def tokenizer(models: Path):
    return AutoTokenizer.from_pretrained(models / "llama-f32")


@pytest.fixture(scope="module")
def byte_tokenizer():
    """A tokenizer with byte fallback for rare characters, like those of Llama 2 and Gemma."""
    model = models.BPE(byte_fallback=True, unk_token="<unk>")
    trained = Tokenizer(model)
    trained.normalizer = normalizers.Replace(" ", "\u2581")
    special = ["<unk>", *(f"<0x{byte:02X}>" for byte in range(256))]
    trained.train_from_iterator(["def main():\n    print('! ')"], trainers.BpeTrainer(special_tokens=special))
    made = json.loads(trained.to_str())
    made["added_tokens"] = made["added_tokens"][:1]  # byte tokens are not special tokens
    trained = Tokenizer.from_str(json.dumps(made))
    trained.decoder = decoders.Sequence(
        [decoders.Replace("\u2581", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    )
    return PreTrainedTokenizerFast(tokenizer_object=trained, unk_token="<unk>", clean_up_tokenization_spaces=False)


def steps(tokens: list[int], size: int) -> list[list[int]]:
    return [tokens[at : at + size] for at in range(0, len(tokens), size)]


def server(tokenizer, prompt: list[int], tokens: list[int], size: int = 1) -> list[str]:
    """The text delta of each event of ``size`` tokens, as an external worker sends it."""
    plain = detokenizer(DetokenizerManager, tokenizer)
    context = prompt[-5:]
    texts = []
    events = steps(tokens, size)
    for at, ids in enumerate(events):
        batch = SimpleNamespace(rids=["r"], finished_reasons=[{"type": "length"} if at == len(events) - 1 else None])
        flags = {"no_stop_trim": False, "skip_special_tokens": True, "spaces_between_special_tokens": True}
        from sglang.srt.managers.incremental_detokenize import DetokenizeHeader

        header = DetokenizeHeader(prompt_tail_ids=array("q", context), http_worker_ipc=None, **flags)
        batch.detokenize_headers, batch.beam_search_output = [header if at == 0 else None], None
        batch.completion_tokens = [at * size + len(ids)]
        vars(batch).update(outputs_api.token_fields([ids]))
        texts += plain._decode_batch_token_id_output(batch, plain._update_detokenize_states(batch))
    return texts


def rows(tokenizer, prompt: list[int], before: list[int], rest: list[int], size: int = 1, **sampling) -> list[Row]:
    """The rows that the frontend receives for a response that failed over after the tokens ``before``."""
    params = SamplingParams(max_new_tokens=1000, **sampling)
    params.normalize(tokenizer)
    message = tokenized("r", prompt, sampling_params=params)
    if before:
        message = as_resumed(message, ResumeState(output_ids=array("q", before)))
    answer = WorkerResponse(message, Model(tokenizer))
    answer.begin(Segment({}, offset=len(before)))
    made = []
    texts, count = server(tokenizer, [*prompt, *before], rest, size), 0
    for ids, new in zip(steps(rest, size), texts, strict=True):
        count += len(ids)
        reason = {"type": "length", "length": len(rest)} if count == len(rest) else None
        row = answer.read(Event(new, ids, Meta(count, reason, prompt_tokens=len(prompt) + len(before))))
        made += [] if row is None else [row]
        if made and made[-1].reason is not None:
            break
    return made


def answered(*how) -> str:
    return "".join(row.text for row in rows(*how))


def test_events_of_several_tokens_have_the_same_text(tokenizer) -> None:
    """With several tokens per event, SGLang sends some characters twice."""
    prompt = tokenizer.encode("Say: ", add_special_tokens=False)
    tokens = tokenizer.encode(TEXT, add_special_tokens=False)
    assert any("".join(server(tokenizer, prompt, tokens, size)) != TEXT for size in range(2, 9))
    for size in range(1, 9):
        assert answered(tokenizer, prompt, [], tokens, size) == TEXT
        for at in range(1, len(tokens), 3):
            assert answered(tokenizer, prompt, tokens[:at], tokens[at:], size) == TEXT


@pytest.mark.parametrize("kind", ["characters of several tokens", "bytes that are no characters"])
def test_failover_at_any_token_gives_the_same_text(tokenizer, kind) -> None:
    prompt = tokenizer.encode("Say: ", add_special_tokens=False)
    chance = random.Random(1)
    tokens = tokenizer.encode(TEXT, add_special_tokens=False)
    if "bytes" in kind:
        tokens = [chance.randrange(3, len(tokenizer)) for _ in range(80)]
    baseline = answered(tokenizer, prompt, [], tokens)
    assert baseline == "".join(server(tokenizer, prompt, tokens))
    if "bytes" not in kind:
        assert baseline == TEXT
    wrong = [at for at in range(1, len(tokens)) if answered(tokenizer, prompt, tokens[:at], tokens[at:]) != baseline]
    assert not wrong, f"{len(wrong)} of {len(tokens)}: {wrong}"


def test_failover_inside_byte_tokens_gives_the_same_text(byte_tokenizer) -> None:
    prompt = byte_tokenizer.encode("main", add_special_tokens=False)
    tokens = byte_tokenizer.encode(TEXT, add_special_tokens=False)
    assert len(tokens) > len(TEXT)
    for size in (1, 3):
        baseline = answered(byte_tokenizer, prompt, [], tokens, size)
        assert baseline == TEXT
        for at in range(1, len(tokens), size):
            assert answered(byte_tokenizer, prompt, tokens[:at], tokens[at:], size) == TEXT, f"{at}, {size}"


def test_stop_regex_matches_across_a_failover(tokenizer) -> None:
    prompt = tokenizer.encode("Say: ", add_special_tokens=False)
    tokens = tokenizer.encode("one two 1234 three four five six", add_special_tokens=False)
    stop = r"o \d+ t"
    first = next(end for end in range(len(tokens)) if re.search(stop, tokenizer.decode(tokens[:end])))
    for at in range(1, first):
        made = rows(tokenizer, prompt, tokens[:at], tokens[at:], stop_regex=[stop])
        if made[-1].reason["type"] == "length":
            # The whole match follows the failover, so the worker finds it itself.
            assert re.search(stop, tokenizer.decode(tokens[at:]))
            continue
        text, reason = "".join(row.text for row in made), made[-1].reason
        if IS_BEFORE_1_0_2:
            assert text == tokenizer.decode(tokens[:first])
        else:
            assert detokenizer_api.trim_match(text, reason, no_stop_trim=False) == "one tw"
        assert reason == {"type": "stop", "matched": stop}
        assert [*tokens[:at], *(token for row in made for token in row.tokens)] == tokens[:first]


@needs_1_0_2("the match of a stop_regex is trimmed")
def test_the_match_of_a_stop_regex_is_trimmed_although_the_worker_has_streamed_its_beginning(tokenizer) -> None:
    params = SamplingParams(stop_regex=[r"\d+ t"])
    params.normalize(tokenizer)
    answer = WorkerResponse(tokenized("r", [50, 60], sampling_params=params), Model(tokenizer))
    first, last = (tokenizer.encode(text, add_special_tokens=False) for text in ("one 1234", " t"))
    finished = Meta(len(first + last), {"type": "stop", "matched": r"\d+ t"})
    made = [answer.read(Event("one 1234", first, Meta(len(first)))), answer.read(Event("", last, finished))]
    assert detokenizer_api.trim_match("".join(row.text for row in made), made[-1].reason, False) == "one "


@pytest.mark.parametrize(("stops_start", "match"), [(0, (3, "abc")), (1, None), (2, None)])
def test_a_stop_regex_does_not_match_in_reasoning_that_ignores_it(stops_start, match) -> None:
    params = SimpleNamespace(stop_regex_strs=["abc"], stop_regex_max_len=3)
    regexes = StopRegexes(params, lambda tokens: bytes(tokens).decode())
    assert regexes.match(b"abc", new=1, behind=2, start=stops_start) == match


def test_response_without_tokens_has_logprobs(tokenizer) -> None:
    """SGLang uses these logprobs for scoring."""
    params = SamplingParams(max_new_tokens=0)
    params.normalize(tokenizer)
    answer = WorkerResponse(tokenized("r", [5, 6], sampling_params=params, return_logprob=True), Model(tokenizer))
    chances = [[(-0.5, 20, None), (-1.0, 30, None)]]
    row = answer.read(Event("", [], Meta(0, {"type": "length", "length": 0}, output_token_ids_logprobs=chances)))
    assert row is not None and row.logprobs["output_token_ids_logprobs"] == chances


@pytest.mark.parametrize(("stop", "position"), [(21, 2), (23, 4), (99, None)])
def test_ignored_stop_position_counts_the_tokens_before_a_failover(tokenizer, stop, position) -> None:
    params = SamplingParams(max_new_tokens=4, ignore_eos=True, stop_token_ids=[stop])
    params.normalize(tokenizer)
    message = tokenized("r", [5, 6], sampling_params=params)
    answer = WorkerResponse(as_resumed(message, ResumeState(output_ids=array("q", [20, 21]))), Model(tokenizer))
    answer.begin(Segment({}, 2))
    of_worker = {"type": "length", "length": 2, "ignored_stop": {"position": 2} if stop == 23 else None}
    row = answer.read(Event("", [22, 23], Meta(2, of_worker)))
    assert row.reason == {"type": "length", "length": 4, "ignored_stop": position and {"position": position}}
