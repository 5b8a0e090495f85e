"""The frontend collects garbage rarely, because each collection takes longer the more streams there are."""

from __future__ import annotations

import gc

import pytest

from sglang_kevlar.server.main import GC_THRESHOLD, collect_garbage


@pytest.mark.parametrize(("users", "expected"), [(None, GC_THRESHOLD), ([5000, 7], (5000, 7, 100))])
def test_our_gc_threshold_applies_unless_the_user_sets_one(users, expected, monkeypatch) -> None:
    monkeypatch.setattr(gc, "freeze", lambda: None)  # the other tests' objects may be garbage later
    before = gc.get_threshold()
    gc.set_threshold(700, 10, 100)
    try:
        collect_garbage(users)
        assert gc.get_threshold() == expected and gc.isenabled()
    finally:
        gc.set_threshold(*before)
