"""The real shadow of three ranks (`kv.replication.rank.RankShadow`) in the simulated world of `shadow_sim`.

Replay one run with ``python test/sim/campaign.py --world shadow --seed N``.
"""

from __future__ import annotations

import contextlib
import logging
from typing import Any

import pytest

from kevlar_testing.sim.seeds import assert_bug_is_detected, simulate_from_run_seed
from kevlar_testing.sim.shadow_pool import Copied
from kevlar_testing.sim.shadow_sim import ShadowWorld, simulate
from sglang_kevlar.kv.common.keys import root_key
from sglang_kevlar.kv.replication import exporter, link_state, lookup, store
from sglang_kevlar.kv.replication.link_state import ShadowLink
from sglang_kevlar.kv.replication.sender import ShadowSender
from sglang_kevlar.kv.replication.server import ShadowServer
from sglang_kevlar.kv.replication.store import DamagedBlockError, ShadowStore

pytestmark = pytest.mark.gate

SEEDS = 20


@pytest.fixture(autouse=True)
def quiet_log():
    logging.disable(logging.CRITICAL)
    yield
    logging.disable(logging.NOTSET)


def test_replicated_kv_is_correct_and_every_shadow_becomes_complete():
    worlds = [simulate(seed) for seed in range(SEEDS)]
    assert all(world.faults.counts.total() for world in worlds)
    assert sum(world.promotions for world in worlds) > 6 * SEEDS, "what is judged"
    assert len({kind for world in worlds for kind in world.faults.counts}) >= 31, "kinds of faults"


def test_invariants_hold_for_the_seeds_of_this_run():
    simulate_from_run_seed(simulate, 3)


def test_a_run_replays_from_its_seed_and_from_its_fault_schedule():
    first, second = simulate(7), simulate(7)
    assert first.trace == second.trace and first.faults.happened == second.faults.happened
    again = simulate(7, frozenset(first.faults.happened))
    assert again.trace == first.trace and again.faults.counts == first.faults.counts
    assert not simulate(7, frozenset()).faults.counts


# Mutation tests: each plants one bug in KV cache replication, and the invariants must catch it.


def caught(match: str, **search: Any) -> None:
    assert_bug_is_detected(simulate, match, **search)


class Whatever(int):
    """A checksum that equals every other checksum."""

    def __eq__(self, other: object) -> bool:
        return True

    def __ne__(self, other: object) -> bool:
        return False

    __hash__ = int.__hash__


class Anything(bytes):
    """A digest that equals every other digest."""

    def __eq__(self, other: object) -> bool:
        return True

    def __ne__(self, other: object) -> bool:
        return False

    __hash__ = bytes.__hash__


def ignore_checksums(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(store, "checksum", lambda block: Whatever())
    monkeypatch.setattr(store, "checksums", lambda blocks: [Whatever()] * len(blocks))


OTHER_KV = "holds other KV|cached KV is not"
NOT_WHOLE = "believes|does not become whole"


def test_an_acknowledgement_before_storing_is_noticed(monkeypatch):
    real = ShadowStore.put

    def put(self: ShadowStore, *args: Any) -> list[bytes]:
        with contextlib.suppress(DamagedBlockError):
            real(self, *args)
        return []

    monkeypatch.setattr(ShadowStore, "put", put)
    caught(NOT_WHOLE, first=2)


def test_an_unverified_checksum_is_noticed(monkeypatch):
    ignore_checksums(monkeypatch)
    caught("cached KV is not")


def test_an_unverified_digest_is_noticed(monkeypatch):
    monkeypatch.setattr(store, "digest", lambda block: Anything())
    caught(OTHER_KV, first=4)


def test_accepting_kv_without_checksum_or_digest_is_noticed_in_the_cache(monkeypatch):
    """The KV bytes of an older message may accompany a valid message."""
    monkeypatch.setattr(store, "digest", lambda block: Anything())
    ignore_checksums(monkeypatch)
    monkeypatch.setattr(ShadowWorld, "look", lambda self: None)
    caught(OTHER_KV)


def test_a_reconnect_that_hides_lost_frames_from_the_sender_is_noticed(monkeypatch):
    """Frames continue under another identity, and their sender assumes that they were accepted."""
    real = ShadowServer._in_order

    def in_order(self: ShadowServer, peer: Any, message: Any, *along: Any) -> None:
        for first, session in list(self._sessions.items()):
            if session.hello.session == message.session and not session.may_use(peer):
                self._sessions[peer] = self._sessions.pop(first)
                session.next_sequence, session.last_sequences = message.sequence, {}
        real(self, peer, message, *along)

    monkeypatch.setattr(ShadowServer, "_in_order", in_order)
    caught(NOT_WHOLE, first=0, often={"connection broken": 15.0})


def test_a_sequence_number_that_is_not_incremented_is_noticed(monkeypatch):
    monkeypatch.setattr(ShadowSender, "_next_sequence", lambda self: self._sent_sequence)
    caught("does not become whole", first=6)


def test_a_store_that_ignores_a_sequence_gap_is_noticed(monkeypatch):
    real = ShadowServer._in_session

    def in_session(self: ShadowServer, peer: Any, message: Any, *along: Any) -> None:
        session = self._sessions.get(peer)
        if session is not None and message.sequence > session.next_sequence:
            session.next_sequence = message.sequence
        real(self, peer, message, *along)

    monkeypatch.setattr(ShadowServer, "_in_session", in_session)
    caught(NOT_WHOLE, first=8)


def test_a_sender_that_ignores_a_lost_acknowledgement_is_noticed(monkeypatch):
    never_missing = property(lambda self: Whatever(), lambda self, value: None)
    monkeypatch.setattr(ShadowSender, "_acknowledgements", never_missing, raising=False)
    caught(NOT_WHOLE, first=0, often={"answer lost": 15.0})


def test_a_sender_that_ignores_reported_evictions_is_noticed(monkeypatch):
    real = ShadowLink.acknowledge
    monkeypatch.setattr(ShadowLink, "acknowledge", lambda self, sequence, gone: real(self, sequence, ()))
    caught(NOT_WHOLE, first=4)


def test_a_store_that_does_not_report_evictions_is_noticed(monkeypatch):
    monkeypatch.setattr(ShadowStore, "take_dropped", lambda self: [])
    caught(NOT_WHOLE)


def test_a_sender_that_ignores_the_restart_of_its_target_is_noticed(monkeypatch):
    real = ShadowSender._step

    def step(self: ShadowSender) -> None:
        if self._wanted is not None and self._target is not None and self._wanted.name == self._target.name:
            self._wanted = self._target
        real(self)

    monkeypatch.setattr(ShadowSender, "_step", step)
    caught(NOT_WHOLE, first=22)


def test_block_keys_that_omit_the_weight_version_are_noticed(monkeypatch):
    for module in (link_state, lookup):
        monkeypatch.setattr(module, "root_key", lambda content, *origin: root_key("", *origin))
    monkeypatch.setattr(ShadowWorld, "look", lambda self: None)  # this check depends on the block keys
    monkeypatch.setattr(ShadowWorld, "quiet", lambda self: None)
    caught("cached KV is not", first=46)


def test_block_keys_that_omit_the_tenant_are_noticed(monkeypatch):
    for module in (link_state, lookup):
        monkeypatch.setattr(module, "root_key", lambda content, *origin: root_key(content, None, None))
    caught(OTHER_KV)


def test_kv_of_two_weight_versions_is_noticed(monkeypatch):
    def set_content(self: exporter.Exporter, content: str) -> None:
        self.content = self.content or content  # the weight version never changes again

    monkeypatch.setattr(exporter.Exporter, "set_content", set_content)
    caught(OTHER_KV, first=9)


def test_a_copy_of_the_wrong_slots_is_noticed(monkeypatch):
    real = Copied.read
    monkeypatch.setattr(Copied, "read", lambda self, first, tokens: real(self, max(0, first - 1), tokens))
    caught(OTHER_KV)
