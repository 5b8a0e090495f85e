"""For tests of something that only some of the supported SGLang releases have."""

from __future__ import annotations

import pytest

from kevlar_testing.plugins.tiers import NOT_APPLICABLE
from sglang_kevlar.upstream.adapter import is_1_0_1

IS_BEFORE_1_0_2 = is_1_0_1()


def needs_1_0_2(reason: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(IS_BEFORE_1_0_2, reason=NOT_APPLICABLE + reason)
