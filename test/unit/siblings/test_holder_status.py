"""A server whose KV is at no sibling says so."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes import frontend_fakes  # noqa: F401  # before sglang
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.group_source import Place
from sglang_kevlar.ctl import tables
from sglang_kevlar.siblings.locations import Location
from sglang_kevlar.siblings.protection import protection_of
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
    plugin._kv = SimpleNamespace(holder_for=lambda _: chosen)
    status = {"borrows_from": [], "lends_to": [], "unused": [], "listed": 2}
    status |= {"why_not_borrowing": None, "why_not_lending": None, "why_no_kv_holder": plugin._why_no_kv_holder()}
    assert tables._siblings(status)[2:] == ([f"no sibling holds this server's KV: {reason}"] if reason else [])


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
