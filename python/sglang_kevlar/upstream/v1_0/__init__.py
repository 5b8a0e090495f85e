"""The adapter for SGLang 1.0 and later. Its docstrings define the interface that `upstream.adapter` offers."""

from sglang_kevlar.upstream.releases import tested_version


def is_1_0_1() -> bool:
    """Whether the installed release is the older one of this line, for which some calls are translated."""
    return tested_version() == "1.0.1"
