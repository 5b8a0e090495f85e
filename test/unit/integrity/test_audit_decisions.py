"""The pure parts of the audits: differences, thresholds, the budget, the choice of contexts, and confirmations."""

from __future__ import annotations

import math
import random
from array import array

import pytest

from sglang_kevlar.integrity import known_answer
from sglang_kevlar.integrity.budget import MAX_CONTEXT_TOKENS, Account, Budget
from sglang_kevlar.integrity.candidates import (
    CACHED_PROBE_TOKENS,
    MAX_PREFIXES,
    RECENT_S,
    Candidates,
    Context,
    has_collapsed,
)
from sglang_kevlar.integrity.known_answer import KnownAnswer
from sglang_kevlar.integrity.kv_audit import PIECE_TOKENS, KvAudit
from sglang_kevlar.integrity.probe import InconclusiveError
from sglang_kevlar.integrity.scores import (
    FLOAT32_FLOOR,
    HALF_FLOOR,
    HealthyLevel,
    Scores,
    difference,
    floor_for,
    outliers,
)

pytestmark = pytest.mark.gate


def off_by(nats: float, cached_tokens: int = 0) -> Scores:
    return Scores([-3.0 - nats] * 32, cached_tokens=cached_tokens)


def context(length: int, first: int = 0) -> Context:
    return Context(array("q", range(first, first + length)))


# ---- differences


def test_nan_differs_infinitely_and_masked_tokens_do_not():
    assert difference(Scores([math.nan]), Scores([-1.0])) == math.inf
    assert difference(Scores([-math.inf, -1.0]), Scores([-1e30, -1.0])) == 0


def test_outputs_are_compared_up_to_a_near_tie_only():
    one = Scores([-1.0], [(5, -0.1), (6, -0.7), (7, -0.1), (8, -0.1)])
    diverged = Scores([-1.0], [(5, -0.1), (9, -0.7), (1, -4.0), (2, -4.0)])
    garbled = Scores([-1.0], [(5, -0.1), (9, -4.7), (1, -4.0), (2, -4.0)])
    assert (difference(one, diverged), difference(one, garbled)) == (0, pytest.approx(1.0))


@pytest.mark.parametrize(("dtype", "floor"), [("torch.float32", FLOAT32_FLOOR), ("torch.bfloat16", HALF_FLOOR)])
def test_the_floor_follows_the_dtype(dtype, floor):
    assert floor_for(dtype) == floor


def test_the_threshold_rises_with_the_deployment_and_not_with_a_few_unusual_prompts():
    level = HealthyLevel(HALF_FLOOR)
    for healthy in [0.02] * 7 + [5.0, 5.0, math.inf]:
        level.add(healthy)
    assert level.threshold == HALF_FLOOR
    for _ in range(2560):
        level.add(0.1)
    assert level.threshold == pytest.approx(0.4)


@pytest.mark.parametrize(
    ("offsets", "named"),
    [([1, 0, 0], {0}), ([0, 0, 0.01], set()), ([0, 1], set()), ([0, 0, 1, 1], set()), ([2, 1, 0, 0, 0], {0, 1})],
)
def test_only_a_majority_names_a_worker(offsets, named):
    assert outliers(dict(enumerate(map(off_by, offsets))), HALF_FLOOR).keys() == named


# ---- the budget and the choice of audits


def test_audits_never_spend_more_than_their_share_and_every_kind_gets_some():
    chance, budget, candidates = random.Random(0), Budget(0.01), Candidates()
    computed, spent = 0, dict.fromkeys(Account, 0)

    def spend(account, tokens):
        budget.spend(account, tokens)
        spent[account] += tokens

    for second in range(20_000):
        tokens = chance.randrange(3000)
        budget.earn(tokens)
        computed += tokens
        key = chance.randrange(5), None
        if not candidates.count_hit(key, second):
            candidates.add_prefix(key, context(3000, key[0]), second)
        candidates.add_request("finished", context(chance.randrange(100, 2000)), second)
        if candidates.next_recheck(budget, second):
            spend(Account.RECHECKS, CACHED_PROBE_TOKENS)
        if audit := candidates.next_audit(budget, second):
            spend(audit.account, len(audit.context.tokens) + CACHED_PROBE_TOKENS)
            if audit.prefix:
                audit.prefix.verified_tokens = len(audit.context.tokens)
        assert sum(spent.values()) <= 0.01 * computed + 164
    assert all(spent[account] > 0.002 * computed for account in Account if account is not Account.KNOWN_ANSWERS)


def test_savings_are_bounded_and_debts_are_repaid():
    budget = Budget(0.01)
    budget.earn(10**12)
    assert MAX_CONTEXT_TOKENS < budget.balance(Account.REQUESTS) < 2 * MAX_CONTEXT_TOKENS
    budget.spend(Account.REQUESTS, budget.balance(Account.REQUESTS) + 1000)
    budget.earn(200_000)
    assert budget.balance(Account.REQUESTS) == pytest.approx(-500, abs=1)


def test_a_long_prefix_is_audited_from_its_start_and_further_each_time():
    budget, candidates, lengths = Budget(0.01), Candidates(), []
    candidates.add_prefix((1, None), context(3000), 0)
    while not lengths or lengths[-1] < 3000:
        candidates.count_hit((1, None), 0)
        if audit := candidates.next_audit(budget, 0):
            audit.prefix.verified_tokens = len(audit.context.tokens)
            budget.spend(audit.account, audit.prefix.verified_tokens + CACHED_PROBE_TOKENS)
            lengths.append(audit.prefix.verified_tokens)
        budget.earn(400)
    assert lengths == [97, 194, 388, 776, 1552, 3000]


def test_a_popular_prefix_survives_ten_times_the_table_of_single_hits():
    candidates = Candidates()
    candidates.add_prefix((0, None), context(200), 0)
    candidates.count_hit((0, None), 0)
    for number in range(1, 10 * MAX_PREFIXES):
        candidates.add_prefix((number, None), context(200, number), 1)
    assert len(candidates._prefixes) == MAX_PREFIXES
    assert candidates.on_demand()[0].context == context(200)


def test_a_prefix_that_may_have_been_evicted_is_not_probed():
    candidates = Candidates()
    candidates.add_prefix((0, None), context(200), 0)
    candidates.count_hit((0, None), 0)
    assert candidates.next_recheck(Budget(0.01), RECENT_S) is candidates.next_audit(Budget(0.01), RECENT_S) is None


def test_a_collapsed_response_is_audited_before_others():
    assert has_collapsed([1, 2, *[7] * 16]) and not has_collapsed([7] * 15) and not has_collapsed([7, 8] * 16)
    candidates, budget = Candidates(), Budget(1.0)
    budget.earn(10_000)
    for first, sign in enumerate(["finished", "collapsed", "migrated"]):
        candidates.add_request(sign, context(100, first), 0)
    assert [candidates.next_audit(budget, 0).context.tokens[0] for _ in range(3)] == [1, 2, 0]


# ---- confirmations


def group_with(suspect: float, control: float, cached_tokens: int = 167):
    """A group whose cached KV is off by ``suspect`` nats, and whose newly computed KV is off by ``control``."""
    cached_salts = set()

    async def ask(probe):
        salt = probe.context.cache_salt
        if salt is None:
            return off_by(suspect, cached_tokens)
        if salt in cached_salts:
            return off_by(control, cached_tokens)
        if probe.is_cached_afterwards:
            cached_salts.add(salt)
        return off_by(0)

    return ask


@pytest.mark.parametrize(
    ("suspect", "control", "is_corrupt"), [(0.3, 0.04, True), (math.nan, 0.04, True), (0.3, 0.25, False)]
)
async def test_suspect_kv_is_corrupt_only_if_the_control_is_clean(suspect, control, is_corrupt):
    level = HealthyLevel(HALF_FLOOR)
    audit = KvAudit(group_with(suspect, control), context(200), level)
    assert await audit.compare() is None
    assert (await audit.confirm()).is_corrupt is is_corrupt
    assert level.median == pytest.approx(control if is_corrupt else suspect)


async def computed_by_probes(length: int, keeps_pieces: bool) -> list[int]:
    """The tokens that each probe of a routine audit computes."""
    computed, in_tree = [], {None: length}

    async def ask(probe):
        salt = probe.context.cache_salt
        cached = min(in_tree.get(salt, 0), probe.scored_after)
        computed.append(len(probe.context.tokens) - cached)
        if probe.is_cached_afterwards and keeps_pieces:
            in_tree[salt] = len(probe.context.tokens)
        return off_by(0, cached)

    assert not (await KvAudit(ask, context(length), HealthyLevel(HALF_FLOOR)).compare()).is_corrupt
    return computed


@pytest.mark.parametrize("length", [100, PIECE_TOKENS + CACHED_PROBE_TOKENS, 1000, MAX_CONTEXT_TOKENS])
async def test_a_routine_audit_recomputes_its_context_once_and_in_small_pieces(length):
    computed = await computed_by_probes(length, keeps_pieces=True)
    assert max(computed) <= PIECE_TOKENS + CACHED_PROBE_TOKENS
    assert sum(computed) == length + CACHED_PROBE_TOKENS


async def test_an_audit_gives_up_its_pieces_if_the_radix_tree_does_not_keep_them():
    computed = await computed_by_probes(MAX_CONTEXT_TOKENS, keeps_pieces=False)
    assert computed == [CACHED_PROBE_TOKENS, PIECE_TOKENS, 2 * PIECE_TOKENS, 3 * PIECE_TOKENS, MAX_CONTEXT_TOKENS]


async def test_a_probe_that_misses_the_cache_does_not_count():
    audit = KvAudit(group_with(0, 0, cached_tokens=20), context(200), HealthyLevel(HALF_FLOOR))
    with pytest.raises(InconclusiveError, match="not in the cache"):
        await audit.compare()


@pytest.mark.parametrize(
    ("offsets", "is_corrupt"),
    [
        pytest.param([0.02], False, id="right"),
        pytest.param([0.4, 0.02], False, id="one glitch"),
        pytest.param([0.4, 0.4, 0.41], True, id="damaged weights"),
        pytest.param([0.3, -0.3, 0.6], False, id="not deterministic"),
        pytest.param([4, 9, -2], True, id="different garbage each time"),
    ],
)
async def test_a_wrong_answer_must_repeat(offsets, is_corrupt):
    answers = iter(offsets)

    async def ask():
        return off_by(next(answers))

    verdict = await known_answer.check(ask, off_by(0), HealthyLevel(HALF_FLOOR))
    assert verdict.is_corrupt is is_corrupt and next(answers, None) is None


def test_one_group_against_another_proves_nothing():
    assert not KnownAnswer(off_by(0), {0}).proves_wrong(1)
    assert KnownAnswer(off_by(0), {0}).proves_wrong(0) and KnownAnswer(off_by(0), {0, 2}).proves_wrong(1)


def test_two_groups_that_agree_outvote_a_bad_first_answer():
    known = KnownAnswer(off_by(1), {0})
    assert not known.dissent(1, off_by(0), HALF_FLOOR) and not known.dissent(1, off_by(0), HALF_FLOOR)
    assert known.is_in_doubt_without(0) and not known.is_in_doubt_without(1)
    assert known.dissent(2, off_by(0.01), HALF_FLOOR)
    assert known.proves_wrong(0) and difference(known.scores, off_by(0)) < HALF_FLOOR


def test_a_small_budget_rechecks_a_known_prefix_before_it_records_more_baselines():
    candidates = Candidates()
    for number in range(4):
        candidates.add_prefix((number, None), context(200, number), 0)
    known = candidates.next_recheck(Budget(0.01), 0)
    known.baseline = off_by(0)
    for number in range(4):
        candidates.count_hit((number, None), 0)
    assert candidates.next_recheck(Budget(0.01), 0) is known
