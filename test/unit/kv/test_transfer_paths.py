"""Which path KV takes from a prefill group to a decode group."""

from __future__ import annotations

import pytest

from sglang_kevlar.kv.disaggregation.transfer_paths import KvEnd, KvPath, kv_path

NEAR, FAR = KvEnd("a"), KvEnd("b")
UNREPLICATED = KvEnd("a", replicates=False)


def ends(source: str, target: str, there: str = "b") -> tuple[KvEnd, KvEnd]:
    """Two ends of SGLang's KV transfer, with the given reachability."""
    return KvEnd("a", source="a:1", reached_from=source), KvEnd(there, takes=True, reached_from=target)  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("source", "target", "keeps_shadow", "way"),
    [
        (NEAR, NEAR, True, "copies"),
        (NEAR, NEAR, False, None),
        (UNREPLICATED, UNREPLICATED, True, "recompute"),
        (UNREPLICATED, FAR, True, None),
        (KvEnd("a", replicates=False, takes=True), KvEnd("a", replicates=False, takes=True), True, None),
        (NEAR, FAR, True, "copies"),
        (NEAR, FAR, False, None),
        (NEAR, KvEnd("b", version="2"), True, None),
        (*ends("nowhere", "nowhere", there="a"), False, "transfer"),
        (*ends("nowhere", "nowhere"), False, None),
        (*ends("network", "network"), False, "transfer"),
        (*ends("host", "host"), False, "transfer"),
        (*ends("host", "network"), False, None),
        (*ends("host", "network"), True, "copies"),
        # A decode group that stands in for a prefill group can only receive transfers.
        (*reversed(ends("network", "network")), False, None),
    ],
)
def test_kv_path_depends_on_what_both_groups_support(
    source: KvEnd, target: KvEnd, keeps_shadow: bool, way: KvPath | None
) -> None:
    assert kv_path(source, target, keeps_shadow) == way
