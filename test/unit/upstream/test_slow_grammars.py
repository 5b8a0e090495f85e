"""A grammar that keeps getting slower aborts only its own request. Uses SGLang's grammars."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import xgrammar

from kevlar_testing.release_lines import needs_1_0_2
from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.constrained.xgrammar_backend import XGrammarGrammar  # noqa: E402
from sglang.srt.sampling.sampling_params import SamplingParams  # noqa: E402

from sglang_kevlar.upstream import slow_requests  # noqa: E402

VOCABULARY = ["", "a", "b"]


def steps_until_end(regex: str, most: int) -> tuple[int, Any]:
    """How many tokens "a" are generated until the request is aborted, and the finish reason."""
    info = xgrammar.TokenizerInfo(VOCABULARY, vocab_size=len(VOCABULARY), stop_token_ids=[0])
    compiled = xgrammar.GrammarCompiler(info).compile_regex(regex)
    grammar = XGrammarGrammar(xgrammar.GrammarMatcher(compiled), len(VOCABULARY), compiled, None)
    mask = xgrammar.allocate_token_bitmask(1, len(VOCABULARY))
    req: Any = SimpleNamespace(
        rid="r", output_ids=[], grammar=grammar, to_finish=None, sampling_params=SamplingParams(regex=regex)
    )
    while req.to_finish is None and len(req.output_ids) < most:
        slow_requests.measure_grammar(XGrammarGrammar.fill_vocab_mask, grammar, mask, 0)
        slow_requests.measure_grammar(XGrammarGrammar.accept_token, grammar, 1)
        req.output_ids.append(1)
        slow_requests.end_slow_grammar(None, None, req, None)
    return len(req.output_ids), req.to_finish


def test_an_ambiguous_grammar_aborts_its_request_with_the_reason(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        slow_requests, "GRAMMAR_LIMIT", slow_requests.GRAMMAR_LIMIT._replace(per_token_s=0.015, total_s=0.3)
    )
    steps, reason = steps_until_end("(a*)*(a*)*(a*)*(a*)*b", 2000)
    assert 20 < steps < 2000
    assert reason.status_code == 400 and "grammar (regex)" in reason.message


def test_an_ordinary_grammar_is_not_aborted() -> None:
    assert steps_until_end("(a|aa|b)*b", 2000) == (2000, None)


@needs_1_0_2("earlier releases fill the masks one by one")
@pytest.mark.parametrize(("per_token_s", "is_measured"), [(0.0, True), (1000.0, False)])
def test_each_grammar_of_a_large_batch_is_measured_if_the_batch_is_slow(
    monkeypatch: pytest.MonkeyPatch, per_token_s: float, is_measured: bool
) -> None:
    monkeypatch.setattr(slow_requests, "GRAMMAR_LIMIT", slow_requests.Limit(per_token_s, total_s=10.0))
    fill = XGrammarGrammar.fill_vocab_mask
    monkeypatch.setattr(XGrammarGrammar, "fill_vocab_mask", lambda *args: slow_requests.measure_grammar(fill, *args))
    info = xgrammar.TokenizerInfo(VOCABULARY, vocab_size=len(VOCABULARY), stop_token_ids=[0])
    compiled = xgrammar.GrammarCompiler(info).compile_regex("a+")
    threads = xgrammar.BatchGrammarMatcher(max_threads=1)
    grammars = [
        XGrammarGrammar(xgrammar.GrammarMatcher(compiled), len(VOCABULARY), compiled, None, batch_matcher=threads)
        for _ in range(32)
    ]
    entries = [SimpleNamespace(row=row, grammar=grammar) for row, grammar in enumerate(grammars)]
    mask = xgrammar.allocate_token_bitmask(len(grammars), len(VOCABULARY))
    slow_requests.measure_grammars(XGrammarGrammar.fill_vocab_mask_batched, grammars[0], entries, mask)
    assert {"kevlar_took" in vars(grammar) for grammar in grammars} == {is_measured}
    assert set((mask & 0b111).flatten().tolist()) == {0b010}
