"""Which frontend may resume after which event, when frontends adopt a request from each other in any order."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from sglang_kevlar.streams.resumable.lineage import EventId, Lineage


def test_adopted_events_keep_their_ids() -> None:
    lineage = Lineage("a").taken_up("b", 10).taken_up("c", 15)
    assert lineage == Lineage("c", (("a", 10), ("b", 15)))
    assert [lineage.tag_at(offset) for offset in (0, 10, 11, 15, 16)] == ["a", "a", "b", "b", "c"]
    assert lineage.shares(EventId("a", 10)) and not lineage.shares(EventId("a", 11))
    assert not lineage.shares(EventId("d", 0))


@given(st.lists(st.tuples(st.integers(0, 30), st.integers(0, 30)), max_size=6))
def test_shares_agrees_with_the_tokens(hands: list[tuple[int, int]]) -> None:
    """Each frontend adds its own tokens after those that it adopted: (tokens adopted, tokens added)."""
    lineage, tokens = Lineage("t0"), ["t0"] * 5
    had = {"t0": list(tokens)}
    for number, (base, more) in enumerate(hands, 1):
        tag, base = f"t{number}", min(base, len(tokens))
        lineage = lineage.taken_up(tag, base)
        tokens = tokens[:base] + [tag] * more
        had[tag] = list(tokens)
    for offset, owner in enumerate(tokens, 1):
        assert lineage.tag_at(offset) == owner
    for tag, theirs in had.items():
        for offset in range(len(theirs) + 1):
            shares = lineage.shares(EventId(tag, offset))
            # A frontend never resumes after different tokens. It need not recognize tokens that it did not adopt.
            assert not shares or theirs[:offset] == tokens[:offset]
            if theirs[:offset] and theirs[offset - 1] == tag and theirs[:offset] == tokens[:offset]:
                assert shares
