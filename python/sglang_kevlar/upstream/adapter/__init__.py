"""Our calls into SGLang that differ between its releases, and the tables of each release.

Import only the module that you need, because most import parts of SGLang that only one kind of process uses.
"""

from sglang_kevlar.upstream.releases import tested_version


def is_1_0_1() -> bool:
    """Whether the installed release is the older supported one, for which some calls are translated."""
    return tested_version() == "1.0.1"
