"""The context of the proof of a promotion: prose with facts in it, which a trained model recalls only from right KV.

After random tokens a trained model predicts about the same whatever the context was, so wrong KV would change its
logprobs by little more than the noise of FP8 does. A password that it no longer finds costs many nats.
"""

from __future__ import annotations

from array import array
from collections.abc import Callable, Iterable, Sequence
from random import Random
from typing import NamedTuple

#: A context is so many times as long as the sliding window and the indexer's top-k.
SPAN_MULTIPLE = 4
#: the most tokens that a request adds to the context
MAX_TAIL_TOKENS = 16
#: how many facts a context has, if they leave at least as many tokens of prose between them
FACTS = 5
#: The last fact ends so many tokens before the end, which is within any sliding window.
LAST_FACT_GAP_TOKENS = 16

_NAMES = ("Anna", "Boris", "Chen", "David", "Emma", "Felix", "Grace", "Hugo", "Irene", "James", "Karen", "Leo")
_PASSWORDS = ("purple", "granite", "tiger", "violin", "copper", "harbor", "maple", "rocket", "lantern", "pepper")
#: A sentence of the prose has one phrase of each row.
_PHRASES = (
    ("In the morning,", "After the storm,", "Every autumn,", "Later that week,", "Before dinner,", "At last,"),
    ("the old farmer", "a tired nurse", "our neighbour", "the new teacher", "a young sailor", "the baker's son"),
    ("carried", "painted", "sold", "repaired", "borrowed", "found", "cleaned", "counted"),
    ("two wooden chairs", "a heavy basket", "the broken gate", "some empty bottles", "a pair of boots", "the ladder"),
    ("near the river.", "behind the school.", "at the market.", "in the garden.", "by the station.", "on the hill."),
)

#: the tokens of a text
Encode = Callable[[str], list[int]]


class Fact(NamedTuple):
    #: the sentence of the fact up to its password
    question: array[int]
    #: the first token of the password
    answer: int


def prose_with_facts(encode_prompt: Encode, length: int, random: Random) -> tuple[array[int], list[Fact]]:
    """``length`` tokens, and their facts, the last first.

    Names, passwords and places are random, so that the KV of another context cannot stand in for this one's.
    """
    start = encode_prompt("")  # special tokens, which a trained model needs once

    def encode(text: str) -> list[int]:
        return encode_prompt(text)[len(start) :]

    pairs = zip(random.sample(_NAMES, FACTS), random.sample(_PASSWORDS, FACTS), strict=True)
    texts = [(f" The password of {name} is", f" {password}.") for name, password in pairs]
    longest = max(len(encode(question + answer)) for question, answer in texts)
    texts = texts[: max(0, length - len(start) - LAST_FACT_GAP_TOKENS) // (2 * longest)]
    tokens, facts = array("q", start), []
    last_begin = length - LAST_FACT_GAP_TOKENS - longest
    for number, (question, answer) in enumerate(texts, 1):
        share = last_begin // len(texts)
        begin = last_begin if number == len(texts) else number * share - random.randrange(longest, share + 1)
        _fill(tokens, begin, encode, random)
        asked, sentence = encode(question), encode(question + answer)
        tokens.extend(sentence)
        facts.append(Fact(array("q", asked), sentence[min(len(asked), len(sentence) - 1)]))
    _fill(tokens, length, encode, random)
    return tokens[:length], facts[::-1]


def tails_of(facts: Sequence[Fact], first_tokens: Iterable[int]) -> list[array[int]]:
    """What the requests of one prefix hit add to the context: a single token, and then a question for each fact.

    The single token is sensitive to the last state. Each tail begins with its own one of ``first_tokens``, so that no
    request finds more than the context cached.
    """
    questions = [array("q"), *(fact.question[1 - MAX_TAIL_TOKENS :] for fact in facts)]
    return [array("q", [first]) + question for first, question in zip(first_tokens, questions, strict=False)]


def _fill(tokens: array[int], end: int, encode: Encode, random: Random) -> None:
    """Append prose up to position ``end``. The first sentence loses its beginning, so that the last one is whole."""
    prose: list[int] = []
    while len(tokens) + len(prose) < end:
        prose += encode(" " + " ".join(map(random.choice, _PHRASES)))
    tokens.extend(prose[len(tokens) + len(prose) - end :])
