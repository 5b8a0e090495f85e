"""A grammar that keeps getting slower aborts only its own request. Uses SGLang's grammars."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest
import xgrammar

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
