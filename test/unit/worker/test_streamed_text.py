"""A response's text is what its tokens decode to, however they are split into steps and across groups."""

from __future__ import annotations

import random
import re
from collections.abc import Iterator
from typing import Any

import pytest
from sglang.srt.runtime_context import publish
from sglang.srt.server_args import ServerArgs

from sglang_cpu import torchvision_shim

torchvision_shim.install()
pytest.importorskip("sglang")

from sglang.srt.hf_transformers.tokenizer import get_tokenizer  # noqa: E402
from sglang.srt.managers.detokenizer_manager import DetokenizerManager  # noqa: E402
from sglang.srt.managers.schedule_batch import Req  # noqa: E402

from kevlar_testing.fakes import detokenized  # noqa: E402
from kevlar_testing.fakes.detokenized import GroupRequest, client_text, stock  # noqa: E402
from sglang_kevlar.upstream.stop_prefix import should_hold_back_text  # noqa: E402
from sglang_kevlar.worker.streamed_text import TextDetokenizer  # noqa: E402

pytestmark = pytest.mark.gate

WORDS = [*"🥹。!\né\ufffd", "你好", "👩\u200d🚀", "今天天气", "日本語", " the", " Say", " isn't", "    ", "u\u0308"]
KINDS = ("byte-level", "Llama 2", "Gemma", "T5")
#: Random responses for each test. Without our classes, this many expose a wrong one in each test but those of T5.
ANSWERS = 150


@pytest.fixture(scope="module")
def tokenizers(models: Any) -> dict[str, Any]:
    byte_level = get_tokenizer(str(models / "llama-f32"))
    made = (byte_level, detokenized.like_llama_2(), detokenized.like_gemma(), detokenized.like_t5())
    return dict(zip(KINDS, made, strict=True))


@pytest.fixture(scope="module", autouse=True)
def stops_as_in_a_rank() -> Iterator[None]:
    """Install the hook of `upstream.plugin`, which is otherwise applied only in our own processes."""
    publish(ServerArgs(model_path="none", device="cpu"), role="tokenizer")  # SGLang's detokenizer reads settings
    original = Req.check_match_stop_str_prefix
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Req, "check_match_stop_str_prefix", lambda req: should_hold_back_text(original, req))
        yield


def tokens_of(tokenizer: Any, text: str) -> list[int]:
    """The text's tokens, without the unknown token (which has no text) and the end-of-sequence token."""
    tokens: list[int] = tokenizer(text, add_special_tokens=False).input_ids
    return [token for token in tokens if token > 2]


def random_text(chance: random.Random) -> str:
    """A random text in which some characters are arbitrary code points."""
    return "".join(
        chance.choice(WORDS) if chance.random() < 0.9 else chr(chance.choice([chance.randrange(0xD800), 0x1F600]))
        for _ in range(chance.randrange(1, 30))
    )


def random_journey(chance: random.Random, length: int) -> dict[str, Any]:
    """The steps in which a response of so many tokens arrives, and the positions at which its groups crash."""
    moves = chance.sample(range(length), min(length, chance.choice([0, 0, 1, 3])))
    return {"interval": chance.choice([1, 2, 4, 4, 8]), "moves": moves, "one_by_one": chance.random() < 0.2}


@pytest.mark.parametrize("kind", KINDS)
def test_streamed_text_equals_the_decoding_of_all_tokens(tokenizers: dict[str, Any], kind: str) -> None:
    tokenizer = tokenizers[kind]
    prompt = tokens_of(tokenizer, "Say: ")
    for seed in range(ANSWERS):
        chance = random.Random(seed)
        answer = tokens_of(tokenizer, "a" + random_text(chance))
        if chance.random() < 0.5:
            # A response may end within a character, because its length is counted in tokens.
            answer = answer[: chance.randrange(len(answer)) + 1]
        journey = random_journey(chance, len(answer))
        got = client_text(TextDetokenizer, tokenizer, prompt, answer, **journey)
        assert got == stock(tokenizer, prompt, answer), (seed, journey)


@pytest.mark.parametrize("how", ["stop", "stop_regex"])
@pytest.mark.parametrize("kind", KINDS)
def test_text_that_a_stop_string_removes_is_never_sent(tokenizers: dict[str, Any], kind: str, how: str) -> None:
    tokenizer = tokenizers[kind]
    prompt = tokens_of(tokenizer, "Say: ")
    for seed in range(ANSWERS):
        chance = random.Random(seed)
        answer = tokens_of(tokenizer, "a" + random_text(chance))
        text = tokenizer.decode(answer)
        start = chance.randrange(len(text))
        stop = text[start : start + chance.randrange(1, 6)]
        # SGLang does not see the space before a response's first word, and so not a stop that begins with that one.
        # A pattern is cut off only where the text has it literally.
        if stop[0] == " " or (how == "stop_regex" and re.escape(stop) != stop):
            continue
        sampling = {how: [stop], "no_stop_trim": chance.random() < 0.3}
        journey = random_journey(chance, len(answer))
        got = client_text(TextDetokenizer, tokenizer, prompt, answer, **journey, **sampling)
        assert got == stock(tokenizer, prompt, answer, **sampling), (seed, journey, sampling)


@pytest.mark.parametrize("no_stop_trim", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_regex_match_over_several_steps_gives_sglangs_text(
    tokenizers: dict[str, Any], kind: str, no_stop_trim: bool
) -> None:
    tokenizer = tokenizers[kind]
    prompt, answer = tokens_of(tokenizer, "Say: "), tokens_of(tokenizer, "a the 1-2-3 the end")
    sampling = {"stop_regex": [r"\d-\d-\d t"], "no_stop_trim": no_stop_trim}
    expected = stock(tokenizer, prompt, answer, **sampling)
    for interval in (1, 2, 8):
        for move in range(len(answer)):
            assert client_text(TextDetokenizer, tokenizer, prompt, answer, interval, [move], **sampling) == expected


def test_long_run_of_skipped_tokens_is_not_decoded_in_every_step(tokenizers: dict[str, Any]) -> None:
    tokenizer = tokenizers["byte-level"]
    prompt, word = tokens_of(tokenizer, "Say: "), tokens_of(tokenizer, " the")
    answer, lengths = [*word, *[tokenizer.eos_token_id] * 100, *word], [0]

    class Measuring(TextDetokenizer):
        def _decode(self, rows: list[list[int]], *options: Any) -> list[str]:
            lengths.extend(map(len, rows))
            return super()._decode(rows, *options)

    assert client_text(Measuring, tokenizer, prompt, answer, 1, ignore_eos=True) == " the the"
    assert max(lengths) < 30


def test_nothing_is_held_back_while_stops_do_not_count(tokenizers: dict[str, Any]) -> None:
    """SGLang's tail is empty during reasoning, with ``ignore_stop_in_reasoning``."""
    tokenizer = tokenizers["byte-level"]
    delivered = tokens_of(tokenizer, "the end")
    req = GroupRequest(detokenized.detokenizer(TextDetokenizer, tokenizer), [5], {"stop": "end"}, 1, delivered).req
    assert req.check_match_stop_str_prefix()
    req._stop_match_tail_len = lambda _: 0
    assert not req.check_match_stop_str_prefix()


def test_upstream_repeats_characters_in_steps_of_several_tokens(tokenizers: dict[str, Any]) -> None:
    """When this fails, SGLang may have fixed the bug, and `worker.streamed_text` may have become unnecessary."""
    tokenizer = tokenizers["byte-level"]
    prompt, answer = tokens_of(tokenizer, "Say: "), tokens_of(tokenizer, "你好🥹🥹🥹!")
    assert client_text(DetokenizerManager, tokenizer, prompt, answer, 4) == "你好你好🥹🥹🥹!"
    assert client_text(TextDetokenizer, tokenizer, prompt, answer, 4) == "你好🥹🥹🥹!"


def test_a_stream_is_not_held_back_longer_than_its_characters_need(tokenizers: dict[str, Any]) -> None:
    tokenizer = tokenizers["byte-level"]
    group = GroupRequest(detokenized.detokenizer(TextDetokenizer, tokenizer), tokens_of(tokenizer, "Say: "), {}, 1)
    answer = tokens_of(tokenizer, "the 你好")
    sent = [group.say(token, last=False) for token in answer]
    assert [text for _, text, _ in sent] == ["the", " ", "", "", "你", "", "", "好"]
