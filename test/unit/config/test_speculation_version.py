"""Speculative decoding is refused by name where SGLang is too old for it."""

from __future__ import annotations

import pytest

from sglang_kevlar.runtime.launcher import prepare
from sglang_kevlar.upstream.adapter import flags_api


def test_speculative_decoding_is_refused_on_an_older_sglang(monkeypatch: pytest.MonkeyPatch) -> None:
    asked = prepare._parse(["--model-path", "m", "--speculative-algorithm", "NGRAM"])
    prepare._check_supported(asked, None)
    monkeypatch.setattr(flags_api, "SPECULATES", False)
    with pytest.raises(prepare.LaunchRefusedError, match="--speculative-algorithm NGRAM: served with SGLang"):
        prepare._check_supported(asked, None)
