"""The journal: a test for each rule, and a comparison with a model under any order of calls."""

from __future__ import annotations

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from kevlar_testing.invariants import check_invariants
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.evidence import Incident, Stage, Strike
from sglang_kevlar.core.journal import MAX_REFUNDS, RESERVE_NEW_TOKENS, Entry, Journal
from sglang_kevlar.core.takeover_state import TakeoverState

ARGS = KevlarArgs(max_redirects=3)


@pytest.fixture
def journal() -> Journal:
    return Journal(ARGS, "inc")


def running(journal: Journal, rid: str = "a", group: int = 0, epoch: int = 1, **fields) -> Entry:
    entry = journal.open(rid, **({"prompt_tokens": 10, "max_new_tokens": 20} | fields))
    journal.begin_attempt(entry, group, epoch)
    return entry


def test_wire_ids_are_never_used_twice_and_carry_the_incarnation(journal):
    entry = running(journal)
    first = entry.attempt.wire_rid
    journal.fence(0, 1)
    second = journal.begin_attempt(entry, 1, 1).wire_rid
    journal.close("a")
    third = running(journal).attempt.wire_rid
    assert len({first, second, third}) == 3
    assert all("inc" in wire for wire in (first, second, third))
    assert running(Journal(ARGS, "other")).attempt.wire_rid not in (first, second, third)


def test_tokens_taken_over_from_a_failed_frontend_do_not_count_as_progress_of_an_attempt(journal):
    entry = journal.open("a", 10, 20)
    journal.take_over(entry, [1, 2], TakeoverState(cached_tokens=4))
    journal.take_over(entry, [3], TakeoverState(cached_tokens=4))
    assert entry.delivered.tolist() == [1, 2, 3] and entry.cached_tokens == 4
    assert not entry.started and not entry.had_token


def test_misuse_is_an_error(journal):
    entry = running(journal)
    with pytest.raises(AssertionError, match="already open"):
        journal.open("a", 1, 1)
    with pytest.raises(AssertionError, match="already runs"):
        journal.begin_attempt(entry, 1, 1)
    journal.fence(0, 1)
    with pytest.raises(AssertionError, match="runs nowhere"):
        journal.append_tokens(entry, [1])
    journal.close("a")
    with pytest.raises(AssertionError, match="not open"):
        journal.begin_attempt(entry, 1, 1)


def test_resume_state_is_what_was_delivered(journal):
    entry = running(journal)
    assert entry.resume_state() is None
    journal.append_tokens(entry, [7, 8])
    journal.append_tokens(entry, [])
    journal.append_tokens(entry, [9])
    entry.cached_tokens = 4
    state = entry.resume_state()
    assert (state.output_ids.tolist(), state.cached_tokens, state.input_logprobs_sent) == ([7, 8, 9], 4, True)
    state.output_ids.append(1)
    assert entry.delivered.tolist() == [7, 8, 9]


def test_reserved_tokens_are_the_context_plus_a_bounded_number_of_new_tokens(journal):
    entry = running(journal, max_new_tokens=20)
    assert entry.attempt.reserved_tokens == 30
    journal.append_tokens(entry, [1] * 5)
    assert entry.reserved_tokens == 30
    assert entry.attempt.reserved_tokens == 30
    journal.append_tokens(entry, [1] * 20)  # more than max_new_tokens: the remainder is never negative
    assert entry.reserved_tokens == 35
    assert running(journal, "b", max_new_tokens=10**6).reserved_tokens == 10 + RESERVE_NEW_TOKENS


def test_request_is_refused_after_its_last_failover(journal):
    entry = journal.open("a", 10, 20)
    for group in range(ARGS.max_redirects + 1):
        assert journal.refusal(entry) is None
        journal.begin_attempt(entry, group, 1)
        assert journal.fence(group, 1) == [entry]
    refusal = journal.refusal(entry)
    assert refusal.kind == "redirect_limit" and "request a" in refusal.message


def test_refunds_of_failovers_are_bounded(journal):
    entry = journal.open("a", 10, 20)
    while journal.refusal(entry) is None:
        journal.begin_attempt(entry, 0, 1)
        journal.add_strike(entry, Strike(Incident(0, 1, is_common=True), Stage.ABSENT, 0, 0.0, is_counted=True))
        journal.fence(0, 1)
    assert entry.redirects == ARGS.max_redirects + MAX_REFUNDS + 1


RIDS = [f"r{i}" for i in range(5)]
GROUPS = [0, 1, 2]


class Model:
    def __init__(self) -> None:
        self.delivered: list[int] = []
        self.place: tuple[int, int] | None = None
        self.wire: str | None = None
        self.redirects = 0
        self.continuable = True
        self.weights = ""


class JournalMachine(RuleBasedStateMachine):
    """Any order of open, begin, accept, deliver, fence, close and weight updates, beside a model."""

    def __init__(self) -> None:
        super().__init__()
        self.journal = Journal(ARGS, "inc")
        self.model: dict[str, Model] = {}
        self.retired: set[str] = set()
        self.epochs = dict.fromkeys(GROUPS, 1)
        self.tokens = 0
        self.weights = 0

    @rule(rid=st.sampled_from(RIDS), continuable=st.booleans(), prompt=st.integers(0, 50))
    def open(self, rid, continuable, prompt):
        if rid in self.model:
            with pytest.raises(AssertionError):
                self.journal.open(rid, prompt, 10)
            return
        self.journal.open(rid, prompt, 10, None if continuable else "why")
        self.model[rid] = Model()
        self.model[rid].continuable = continuable

    @precondition(lambda self: self.model)
    @rule(data=st.data(), group=st.sampled_from(GROUPS))
    def begin(self, data, group):
        rid = data.draw(st.sampled_from(sorted(self.model)))
        entry, model = self.journal.get(rid), self.model[rid]
        if model.place is not None:
            with pytest.raises(AssertionError):
                self.journal.begin_attempt(entry, group, self.epochs[group])
            return
        has = data.draw(st.sampled_from(sorted({self.journal.weights, self.journal.other_weights} - {None})))
        if model.delivered and model.weights != has:
            with pytest.raises(AssertionError):
                self.journal.begin_attempt(entry, group, self.epochs[group], weights=has)
            return
        attempt = self.journal.begin_attempt(entry, group, self.epochs[group], weights=has)
        assert attempt.wire_rid not in self.retired
        assert attempt.wire_rid not in {other.wire for other in self.model.values()}
        model.place, model.wire = (group, self.epochs[group]), attempt.wire_rid
        model.weights = has

    @precondition(lambda self: any(model.place for model in self.model.values()))
    @rule(data=st.data(), count=st.integers(0, 3))
    def deliver(self, data, count):
        rid = data.draw(st.sampled_from(sorted(rid for rid, model in self.model.items() if model.place)))
        model = self.model[rid]
        entry = self.journal.entry_of_attempt(model.wire, *model.place)
        assert entry is self.journal.get(rid)
        tokens = list(range(self.tokens, self.tokens + count))
        self.tokens += count
        self.journal.append_tokens(entry, tokens)
        model.delivered += tokens

    @rule(data=st.data(), group=st.sampled_from(GROUPS), epoch=st.integers(0, 8))
    def accept_anything(self, data, group, epoch):
        wires = sorted(self.retired | {model.wire for model in self.model.values() if model.wire} | {"", *RIDS})
        wire = data.draw(st.sampled_from(wires))
        entry = self.journal.entry_of_attempt(wire, group, epoch)
        expected = [rid for rid, model in self.model.items() if model.wire == wire and model.place == (group, epoch)]
        assert [entry.rid] == expected if entry is not None else not expected

    @rule(group=st.sampled_from(GROUPS))
    def fence(self, group):
        place = (group, self.epochs[group])
        self.epochs[group] += 1
        lost = {rid for rid, model in self.model.items() if model.place == place}
        for rid in lost:
            self.journal.get(rid).started = True
        entries = self.journal.fence(*place)
        assert {entry.rid for entry in entries} == lost
        lengths = [entry.context_tokens for entry in entries]
        assert lengths == sorted(lengths, reverse=True)
        for entry in entries:
            model = self.model[entry.rid]
            self.retired.add(model.wire)
            model.place = model.wire = None
            model.redirects += 1

    @rule(rid=st.sampled_from(RIDS))
    def close(self, rid):
        entry = self.journal.close(rid)
        model = self.model.pop(rid, None)
        assert (entry is None) == (model is None)
        if model is not None and model.wire is not None:
            self.retired.add(model.wire)

    @rule()
    def update_weights(self):
        self.weights += 1
        self.journal.weights, self.journal.other_weights = str(self.weights), None

    @rule()
    def update_weights_group_by_group(self):
        self.weights += 1
        self.journal.weights, self.journal.other_weights = str(self.weights), self.journal.weights

    @rule()
    def all_groups_are_updated(self):
        self.journal.other_weights = None

    @invariant()
    def agrees(self):
        check_invariants(self.journal)
        assert len(self.journal) == len(self.model)
        for rid, model in self.model.items():
            entry = self.journal.get(rid)
            assert entry.delivered.tolist() == model.delivered
            place = None if entry.attempt is None else (entry.attempt.group, entry.attempt.epoch)
            assert place == model.place
            assert (entry.resume_state() is None) == (not model.delivered)
            refusal = self.journal.refusal(entry)
            kinds = {
                "redirect_limit": model.redirects > ARGS.max_redirects,
                "not_continuable": bool(model.delivered) and not model.continuable,
                "weights": bool(model.delivered)
                and model.weights not in (self.journal.weights, self.journal.other_weights),
            }
            if refusal is None:
                assert not any(kinds.values())
            else:
                assert kinds[refusal.kind] and rid in refusal.message
        for wire in self.retired:
            for group, epoch in self.epochs.items():
                assert self.journal.entry_of_attempt(wire, group, epoch) is None
                assert self.journal.entry_of_attempt(wire, group, epoch - 1) is None


JournalMachine.TestCase.settings = settings(max_examples=30, stateful_step_count=40, deadline=None)
TestJournalModel = JournalMachine.TestCase
