"""Which external workers get an adapter's requests, after what they have listed."""

from __future__ import annotations

import pytest

from sglang_kevlar.core.adapter_holders import MAX_UNLISTED_ADAPTERS, KnownAdapter, follow_listing, holders_of

OLD, NEW, OTHER = {"a": "/old"}, {"a": "/new"}, {"b": "/other"}


def after(*listings: dict[str, str], limit: int | None = None) -> dict[str, KnownAdapter]:
    known: dict[str, KnownAdapter] = {}
    for listed in listings:
        known = follow_listing(known, listed, limit)
    return known


@pytest.mark.parametrize(
    ("first", "second", "holders"),
    [
        pytest.param(after(OLD), after(NEW), {0, 1}, id="both list it"),
        pytest.param(after(OLD, {}), after(OLD), {1}, id="unloaded, and a path may have other files elsewhere"),
        pytest.param(after(OLD, {}, OTHER, limit=1), after(OLD), {1}, id="unloaded before the worker was full"),
        pytest.param(after(OLD, OTHER, limit=1), after(OLD), {0, 1}, id="evicted"),
        pytest.param(after(OLD, OTHER, limit=1), after(NEW), {1}, id="evicted, and replaced elsewhere"),
        pytest.param(after(OLD, {}), after(NEW, OTHER, limit=1), {1}, id="its successor is evicted"),
        pytest.param(after(OLD, {}, NEW), after(NEW), {0, 1}, id="loaded again"),
        pytest.param(after(OLD, {}), after(OTHER), set(), id="unloaded everywhere"),
        pytest.param(after(OLD | OTHER, {"c": "/c"}, limit=2), after(), {0}, id="evicted just before an unload"),
        pytest.param(after(OTHER), after(), set(), id="never seen"),
    ],
)
def test_requests_go_where_the_adapter_is_now(first, second, holders: set[int]) -> None:
    assert holders_of("a", {0: first, 1: second}) == holders


def test_unlisted_adapters_are_bounded() -> None:
    many = {str(number): "/path" for number in range(MAX_UNLISTED_ADAPTERS + 2)}
    assert after(many, OLD).keys() == {"a"}
