"""The remaining grammar allows the same tokens as the original grammar does after the same text."""

from __future__ import annotations

import json
import random
from types import SimpleNamespace

import pytest
import torch
import xgrammar

from sglang_kevlar.router.token_mode.resume.grammar import NotExpressibleError, Rules, remaining_grammar

pytestmark = pytest.mark.gate

_LETTERS = [*map(chr, range(32, 127)), "\n", "é", "ü", "中", "<f=", "a>", '{"', '": ', "red", "</f>", "123", "th", "ab"]
VOCABULARY = ["</s>", *_LETTERS]
TOKENS = xgrammar.TokenizerInfo(VOCABULARY, stop_token_ids=[0])
COMPILER = xgrammar.GrammarCompiler(TOKENS)
_WORDS = {"type": "array", "items": {"type": "string", "minLength": 1, "maxLength": 4}, "minItems": 1, "maxItems": 4}
_PROPERTIES = {"size": {"type": "integer", "minimum": 0, "maximum": 999}, "words": _WORDS, "any": {}}
SCHEMA = {"type": "object", "properties": _PROPERTIES, "required": ["size"], "additionalProperties": False}
CALL = {"type": "tag", "begin": "<f=a>", "content": {"type": "json_schema", "json_schema": SCHEMA}, "end": "</f>"}
TAGS = {"type": "structural_tag", "format": {"type": "triggered_tags", "triggers": ["<f="], "tags": [CALL]}}
OLD_TAGS = {"structures": [{"begin": "<f=a>", "schema": SCHEMA, "end": "</f>"}], "triggers": ["<f="]}

GRAMMARS = {
    "words": {"regex": r"([a-z]{1,8} ){20}"},
    "classes": {"regex": r"\d+(\.\d*)?é[^a-c]*-x[\]\-\\]?"},
    "schema": {"json_schema": json.dumps(SCHEMA)},
    "any JSON": {"json_schema": "$$ANY$$"},
    "choices": {"ebnf": 'root ::= ("red" | "green" | "blue" | " ")+'},
    "a rule that names root": {"ebnf": 'root ::= term | term "+" root\nterm ::= [0-9]+ | "(" root ")"'},
    "tags in free text": {"structural_tag": json.dumps(TAGS)},
    "tags as they were": {"structural_tag": json.dumps(OLD_TAGS)},
}


def params(**grammar):
    return SimpleNamespace(**dict.fromkeys(("json_schema", "regex", "ebnf", "structural_tag")) | grammar)


def mask_of(matcher) -> torch.Tensor:
    mask = xgrammar.allocate_token_bitmask(1, TOKENS.vocab_size)
    matcher.fill_next_token_bitmask(mask)
    mask[0, -1] &= (1 << TOKENS.vocab_size % 32) - 1  # bits beyond the vocabulary mean nothing
    return mask


@pytest.mark.parametrize("name", GRAMMARS)
def test_remaining_grammar_allows_the_same_tokens(name) -> None:
    grammar = params(**GRAMMARS[name])
    whole = COMPILER.compile_grammar(remaining_grammar(grammar, "", {}))
    chance = random.Random(name)
    compared = 0
    for _ in range(4):
        matcher, text = xgrammar.GrammarMatcher(whole), ""
        for step in range(60):
            mask = mask_of(matcher)
            if step % 7 == 3 or text.endswith(("<", "<f")):
                rest = xgrammar.GrammarMatcher(COMPILER.compile_grammar(remaining_grammar(grammar, text, {})))
                assert torch.equal(mask_of(rest), mask), f"behind {text!r}"
                compared += 1
            allowed = [i for i in range(1, len(VOCABULARY)) if mask[0][i // 32].item() >> (i % 32) & 1]
            if not allowed:
                break
            # Tags are rare in free text, so the test favors them.
            wanted = [i for i in allowed if VOCABULARY[i] in ("<f=", "a>", "<", "f")]
            token = chance.choice(wanted if wanted and chance.random() < 0.3 else allowed)
            matcher.accept_token(token)
            text += VOCABULARY[token]
    assert compared > 3


def test_remaining_grammar_of_empty_text_has_the_same_first_mask_as_xgrammar() -> None:
    for compiled, given in (
        (COMPILER.compile_json_schema(json.dumps(SCHEMA)), GRAMMARS["schema"]),
        (COMPILER.compile_structural_tag(json.dumps(TAGS)), GRAMMARS["tags in free text"]),
    ):
        rest = COMPILER.compile_grammar(remaining_grammar(params(**given), "", {}))
        assert torch.equal(mask_of(xgrammar.GrammarMatcher(rest)), mask_of(xgrammar.GrammarMatcher(compiled)))


def test_inexpressible_grammar_gives_a_reason() -> None:
    with pytest.raises(NotExpressibleError, match="inside a character"):
        remaining_grammar(params(regex="a*"), "a\N{REPLACEMENT CHARACTER}", {})
    with pytest.raises(NotExpressibleError, match="character 2"):
        remaining_grammar(params(regex="a*"), "ab", {})
    with pytest.raises(NotExpressibleError, match="left-recursive"):
        Rules('root ::= (("a") | (root "b"))\n').behind("ab")
    with pytest.raises(NotExpressibleError, match="cannot be compiled in the router"):
        remaining_grammar(params(regex="(a"), "a", {})


def test_long_text_is_matched_quickly() -> None:
    text = json.dumps({"words": ["word"] * 4, "any": [{"name": "x" * 50, "n": i} for i in range(300)]})
    rules = Rules(str(xgrammar.Grammar.builtin_json_grammar()))
    assert rules.behind(text[:-3]).startswith("root ::= ")
    assert len(rules._stacks) < 1000
