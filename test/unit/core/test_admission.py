"""Which requests are held, for how long, and in which order."""

from __future__ import annotations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.admission import HoldQueue

ARGS = KevlarArgs(hold_queue=2, hold_timeout=10.0)


def test_holding_twice_is_an_error_and_removing_twice_is_not():
    queue = HoldQueue(ARGS)
    queue.hold("a", 0.0, redirected=True)
    with pytest.raises(AssertionError, match="already held"):
        queue.hold("a", 1.0, redirected=False)
    assert queue.remove("a") is not None
    assert queue.remove("a") is None


def test_only_the_head_of_each_queue_key_is_examined():
    queue_key = {"a": 1, "b": 2, "c": 1, "d": 2}
    queue = HoldQueue(KevlarArgs(hold_queue=9), queue_key.__getitem__)
    for now, rid in enumerate(queue_key):
        queue.hold(rid, float(now), redirected=rid == "d")
    asked = []
    assert queue.first(lambda rid: asked.append(rid)) is None and asked == ["d", "a", "b"]
    queue_key |= {"a": 2, "c": 2}
    queue.queue_key_changed(["c", "a", "x"])
    left = [held.rid for _ in range(4) if (held := queue.first()) is not None and queue.remove(held.rid)]
    assert left == ["d", "a", "b", "c"] and not len(queue)


@settings(max_examples=60, deadline=None)
@given(
    st.lists(
        st.tuples(st.sampled_from(["hold", "remove", "expire", "first"]), st.integers(0, 8), st.booleans()), max_size=60
    )
)
def test_no_request_is_lost_duplicated_or_held_too_long(script):
    queue = HoldQueue(ARGS)
    model: dict[str, tuple[tuple, float]] = {}
    now = 0.0
    for kind, number, redirected in script:
        now += number / 2
        rid = f"r{number}"
        if kind == "hold" and rid not in model:
            queue.hold(rid, now, redirected, priority=number % 3, is_stream=redirected and number > 4)
            model[rid] = ((-(number % 3), not (redirected and number > 4), not redirected), now)
        elif kind == "remove":
            assert (queue.remove(rid) is None) == (model.pop(rid, None) is None)
        elif kind == "expire":
            over = {held.rid for held in queue.expired(now)}
            assert over == {r for r, (_, since) in model.items() if since + ARGS.hold_timeout <= now}
            for r in over:
                del model[r]
        held = queue.first()
        if model:
            first = min(model, key=lambda r: (model[r][0], model[r][1], list(model).index(r)))
            assert held is not None and held.rid == first
        else:
            assert held is None
        assert len(queue) == len(model) and all(r in queue for r in model)
