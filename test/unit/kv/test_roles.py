"""PD disaggregation: which groups prefill, which decode, and where a request is handed off to."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable

import pytest

from kevlar_testing.fakes.lifecycles import lifecycle
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.group_load import PdRole
from sglang_kevlar.core.journal import Entry, Journal
from sglang_kevlar.core.placement import Cause, Demand
from sglang_kevlar.core.routing import MIN_DECODE_TOKENS, RequestRouter, role_for
from sglang_kevlar.kv.disaggregation.roles import handoff_targets, roles_of, without_unreached

P, D = "prefill", "decode"


@pytest.mark.parametrize(
    ("serving", "prefill", "active", "roles"),
    [
        ([0, 1, 2], 0, 3, {}),
        ([0, 1, 2], 1, 3, {0: P, 1: D, 2: D}),
        ([1, 2], 1, 3, {1: D, 2: D}),
        # Group 3 is a standby, and takes the role that lacks more groups.
        ([1, 2, 3], 1, 3, {1: D, 2: D, 3: P}),
        ([0, 2, 3], 1, 3, {0: P, 2: D, 3: D}),
        ([3, 4], 1, 3, {3: P, 4: D}),
        ([0, 1, 2, 3, 6], 3, 6, {0: P, 1: P, 2: P, 3: D, 6: D}),
    ],
)
def test_standbys_take_the_roles_of_missing_groups(serving, prefill, active, roles) -> None:
    assert given(serving, prefill, active) == roles


def given(serving: Iterable[int], prefill: int, active: int) -> dict[int, PdRole]:
    """The first groups are prefill groups, and those after ``active`` are standbys."""
    meant = {group: P if group < prefill else D for group in range(active)}
    working = {group: role for group, role in meant.items() if group in serving}
    return roles_of(working, [group for group in serving if group >= active], Counter(meant.values()))


@pytest.mark.parametrize(
    ("ways", "left"),
    [
        ({(0, 2), (1, 2), (1, 3)}, {0: P, 1: P, 2: D, 3: D}),
        ({(1, 3)}, {1: P, 3: D}),
        (set(), {}),
    ],
)
def test_group_without_a_reachable_counterpart_does_both_prefill_and_decode(
    ways: set[tuple[int, int]], left: dict[int, PdRole]
) -> None:
    assert without_unreached({0: P, 1: P, 2: D, 3: D}, lambda *way: way in ways) == left
    lost_prefill = {2: D, 3: D}
    assert without_unreached(lost_prefill, lambda *way: way in ways) == lost_prefill


def router(*capacities: int) -> RequestRouter:
    made = RequestRouter(KevlarArgs())
    for group, capacity in enumerate(capacities):
        made.add(lifecycle(group, 1, "serving"), capacity)
    made.roles = given(range(len(capacities)), 1, len(capacities))
    return made


def test_requests_are_routed_by_role_and_fall_back_to_the_other_role() -> None:
    made = router(1000, 1000, 1000)

    def choose(role: PdRole) -> int | None:
        return made.choose(Demand(Cause.FAILOVER, 100, 0, role=role), made.groups.values())

    assert choose(P) == 0 and choose(D) == 1
    made.started(0, demand(1000))
    assert choose(P) == 0, "a prefill waits for the prefill group"
    made.remove(0)
    assert choose(P) == 1
    made.remove(1)
    made.remove(2)
    assert choose(P) is None and choose(D) is None


def demand(tokens: int) -> Demand:
    return Demand(Cause.ARRIVAL, tokens, 0)


def entry(delivered: int = 1, new_tokens: int = 100, group: int = 0) -> Entry:
    journal = Journal(KevlarArgs(), "i")
    made = journal.open("a", 50, new_tokens)
    journal.begin_attempt(made, group, 1)
    journal.append_tokens(made, [5] * delivered)
    return made


def test_handoff_picks_the_least_loaded_decode_group_with_capacity() -> None:
    made = router(1000, 1000, 1000)

    def to(request: Entry, **coming: int) -> int | None:
        targets = handoff_targets(request, made.groups, made.roles, [(int(name[1:]), n) for name, n in coming.items()])
        return made.choose(Demand(Cause.HANDOFF, request.context_tokens, brings_kv=True), targets)

    assert to(entry()) == 1 and to(entry(), _1=200) == 2
    made.started(1, demand(900))
    assert to(entry()) == 2 and to(entry(), _2=900) is None
    made.started(2, demand(900))
    assert to(entry()) is None, "both are full"
    made.finished(2, 1, 900)
    assert to(entry(new_tokens=5000)) == 2, "an idle group takes any"
    assert to(entry(group=1)) is None, "it is there already"
    for stays in (entry(delivered=0), entry(delivered=100 - MIN_DECODE_TOKENS + 1), entry(new_tokens=1)):
        assert to(stays) is None and role_for(stays) == P
    assert to(entry(new_tokens=0)) == 2, "it has no limit of its own"
    fixed = entry()
    fixed.non_resumable_reason = "it has no way to"
    assert to(fixed) is None
