"""A server whose KV is at no sibling says so."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any
from unittest.mock import Mock

import pytest

from kevlar_testing.fakes import frontend_fakes  # noqa: F401  # before sglang
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.group_source import Place
from sglang_kevlar.core.init_info import RESOLVED_FLAGS
from sglang_kevlar.ctl import tables
from sglang_kevlar.siblings.kv_holders import KvHolders
from sglang_kevlar.siblings.locations import Location
from sglang_kevlar.siblings.protection import SettledLines, describe, protection_of
from sglang_kevlar.siblings.protocol import Offer, Replica
from sglang_kevlar.siblings.server_plugin import SiblingsPlugin

CHOSEN = SimpleNamespace(place=Place("b:30000"))


@pytest.mark.parametrize(
    ("sibling_kv", "chosen", "holder", "reason"),
    [
        ("on", CHOSEN, 1000, None),
        ("on", CHOSEN, None, "the store of b:30000 takes no KV"),
        ("on", None, None, "no sibling has a store that this server can reach and use"),
        ("off", None, None, None),
    ],
)
def test_ctl_status_says_why_no_sibling_holds_the_kv(sibling_kv, chosen, holder, reason) -> None:
    plan: Any = SimpleNamespace(kevlar=KevlarArgs(siblings="pods:1", sibling_kv=sibling_kv))
    plugin: Any = SiblingsPlugin(plan, None, None)
    plugin._failover = SimpleNamespace(groups=SimpleNamespace(channels={0: None}, shadow_holder=lambda _: holder))
    plugin._kv = KvHolders(plugin._failover, SimpleNamespace(linked=list), lambda: True, {})
    plugin._kv.holder_for = lambda _: chosen
    status = {"borrows_from": [], "lends_to": [], "unused": [], "listed": 2}
    status |= {"why_not_borrowing": None, "why_not_lending": None, "why_no_kv_holder": plugin._why_no_kv_holder()}
    assert tables._siblings(status)[2:] == ([f"no sibling holds this server's KV: {reason}"] if reason else [])


def server_with(flags: dict[str, str], variables: dict[str, str], siblings: list[Any]) -> tuple[KvHolders, Any]:
    lifecycle = SimpleNamespace(exact_weights="w", reduced_layout=None, serves=True)
    own = SimpleNamespace(group=0, lifecycle=lifecycle, place=Place("a"))
    failover = Mock(groups=Mock(channels={0: own}))
    source = Mock(linked=lambda: siblings, table=Mock(groups=dict(enumerate(siblings))), neighbours=Mock(location=None))
    holders = KvHolders(failover, source, lambda: True, flags)
    holders.on_group_connected(own, Mock(init_info=Mock(kv_identity=variables | {RESOLVED_FLAGS: str(flags)})))
    return holders, own


@pytest.mark.parametrize(("is_old", "named"), [(False, "page_size, SGLANG_X"), (True, "the format of its KV")])
async def test_status_and_log_name_the_settings_in_which_a_siblings_kv_differs(is_old, named, caplog) -> None:
    other, its_group = server_with({"dtype": "half", "page_size": "64"}, {"SGLANG_X": "1"}, [])
    kv_format, settings, _ = other.stores_of(its_group)
    replica = Replica(1, "w", (1, 1, 1), 1, kv_format, kv_settings={} if is_old else settings)
    sibling = Mock(replica=replica, offer=Offer(takes_kv=True), lifecycle=Mock(is_over=False))
    sibling.name = "b:30000"
    holders, own = server_with({"dtype": "half", "page_size": "1"}, {}, [sibling])
    for _ in range(2):
        await holders.poll()
    assert holders.why_no_holder(own) == f"b:30000 differs in {named}"
    assert caplog.messages == [f"A sibling gets no KV from this server: b:30000 differs in {named}."]


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, "protected"),
        ({"kv_holder": Location("one")}, "same_node"),
        ({"kv_holder": None}, "no_kv_holder"),
        ({"kv_holder": None, "shares_kv": False}, "kv_not_shared"),
        ({"has_lender": False, "shares_kv": False}, "no_sibling"),
        ({"has_replica": False}, "no_replica"),
    ],
)
def test_a_pod_is_protected_only_with_a_lender_and_its_kv_on_another_node(change, expected) -> None:
    facts = {"has_replica": True, "has_lender": True, "shares_kv": True, "kv_holder": Location("two")}
    assert protection_of(Location("one"), **facts | change) == expected


def test_each_lasting_change_of_protection_is_logged_once() -> None:
    """One state for each second: a start, a change of holders, and the loss of all siblings."""
    protected_by_a, protected_by_b = (describe("protected", holder, "") for holder in ("a:1", "b:1"))
    between = describe("no_kv_holder", "", "the store of b:1 takes no KV")
    alone = describe("no_sibling", "", "it is paused")
    lines = [describe("no_replica", "", "")] * 9 + [protected_by_a] * 9 + [between] + [protected_by_b] * 9 + [alone] * 9
    settled = SettledLines()
    logged = [line for now, line in enumerate(lines) if settled.is_due(line, now)]
    assert logged == [protected_by_a, protected_by_b, alone]
    assert "b:1 holds" in protected_by_b and "not protected: it is paused" in alone
