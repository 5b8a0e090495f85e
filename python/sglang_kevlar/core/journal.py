"""The journal: every request in flight, the tokens that its client has got, and the attempt that may add to them.

The journal is the truth, and KV only a cache of it. A request is always in one of two places:

* **held**: on no group, because it is migrating or waits for a suspect's trial, or no group is ready;
* **in an attempt**: on one epoch of one group, under a wire id that no other attempt has.

An attempt ends with the request, or by `fence` when its group is lost. After that the journal no longer knows the wire
id, so nothing that still arrives under it can add a token, whichever path it took.

Only `Journal` writes to an `Entry`.
"""

from __future__ import annotations

from array import array
from collections import defaultdict
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from sglang_kevlar.core.evidence import BlameVerdict, Strike
from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure
from sglang_kevlar.core.marks import Mark, Marks
from sglang_kevlar.core.resume_state import MIGRATED_SUFFIX, ResumeState
from sglang_kevlar.core.settings import FailoverSettings
from sglang_kevlar.core.takeover_state import TakeoverState
from sglang_kevlar.core.version_spans import VersionStarts, with_version
from sglang_kevlar.core.weights_identity import WeightsIdentity
from sglang_kevlar.core.weights_name import CHANGING, WeightsName

#: Separates the request id from the attempt in a wire id. Wire ids are looked up; only the frontend's prefix and the
#: `MIGRATED_SUFFIX` are ever parsed.
WIRE_SEPARATOR = "~"


def wire_prefix_of(frontend: int) -> str:
    """The prefix of all wire ids of a frontend, if a launch has several. SGLang can abort by prefix."""
    return f"{WIRE_SEPARATOR}{frontend}{WIRE_SEPARATOR}"


def frontend_of(wire_rid: str | None) -> int:
    """The frontend that a message for this wire id belongs to. A message without one belongs to the first."""
    if not wire_rid or wire_rid[0] != WIRE_SEPARATOR:
        return 0
    number = wire_rid[1 : wire_rid.find(WIRE_SEPARATOR, 1)]
    return int(number) if number.isascii() and number.isdigit() else 0


#: Of the tokens that a request may still generate, at most so many count as load: most requests end before their limit.
RESERVE_NEW_TOKENS = 512

#: A request gets back at most so many failovers (`Strike.is_refunded`), so that none migrates for ever.
MAX_REFUNDS = 100


@dataclass(frozen=True)
class Attempt:
    """One try to run a request, on one epoch of one group."""

    wire_rid: str
    group: int
    epoch: int
    #: how many tokens of KV the request counts for on this group
    reserved_tokens: int
    sent_at: float


@dataclass(slots=True)
class Entry:
    """A request in flight. ``delivered`` holds all tokens that its client was given, in order."""

    rid: str
    prompt_tokens: int
    #: the request's limit of new tokens; 0 if it has none
    max_new_tokens: int
    #: name of the weights with which the request began; it keeps them unless it ``spans_update``
    weights: WeightsName
    #: why the request cannot resume on another group once it has a token; None if it can
    non_resumable_reason: str | None = None
    #: the only group that can run this request, because that one has its session; None if any can
    bound_to: int | None = None
    #: written by `Journal.append_tokens` alone, and append-only once the client has any of them
    delivered: array[int] = field(default_factory=lambda: array("q"))
    #: whether the request cannot simply start again, although it has no ``delivered`` tokens (`Journal.forbid_resume`)
    has_begun: bool = False
    attempt: Attempt | None = None
    #: whether the group has scheduled this attempt; before that the request only waits in its queue
    started: bool = False
    #: whether this attempt has delivered a token
    had_token: bool = False
    #: whether ``had_token`` is only presumed, because the request has no output before its end
    is_progress_presumed: bool = False
    redirects: int = 0
    #: How many of the ``redirects`` were no failovers, but drains, restarts by an operator, or retries. They do not
    #: count for --max-redirects, so that maintenance cannot use up the budget for failovers.
    uncounted_migrations: int = 0
    #: how often the request was sent again after a fault (`core.faults`); these count for --max-redirects too
    resends: int = 0
    #: handoffs from a prefill group to a decode group, which do not count as ``redirects``
    handoffs: int = 0
    #: moves from one group's queue to another group (`core.rebalance`), which do not count either
    moves: int = 0
    #: tokens that were recomputed because of migrations, as the resuming groups reported
    recomputed_tokens: int = 0
    #: what the client is told about the response (`core.marks`); always the same object
    marks: Marks = field(default_factory=dict)
    cached_tokens: int = 0
    #: see `ResumeState`
    correct_drafts: list[int] = field(default_factory=list)
    #: whether an earlier attempt was scheduled, which shows that receiving the request crashes no group
    ever_started: bool = False
    #: one for each group that failed or stalled under the request, the oldest first (`core.blame`)
    strikes: tuple[Strike, ...] = ()
    #: how many failovers of earlier requests with the same body count for --max-redirects
    inherited_failovers: int = 0
    #: whether it has waited in the frontend, so that no queue's limit refuses it any more
    was_held: bool = False
    #: the weights that have computed the tokens of its earlier attempts; see `InFlight.identity`
    identity: WeightsIdentity = WeightsIdentity()  # noqa: RUF009
    #: Of the adapter's files on which its response began, if an external worker has reported it; otherwise empty.
    #: Our servers refuse the request if they have other files (`RouterAttempt.adapter_digest`).
    adapter_digest: str = ""
    versions: VersionStarts = ()
    #: whether a trainer has updated the weights or their version under it, so that only ``weights`` says where it runs
    spans_update: bool = False
    #: whether it would attend to KV of earlier weights, which no resume can compute again
    has_older_kv: bool = False

    @property
    def context_tokens(self) -> int:
        return self.prompt_tokens + len(self.delivered)

    @property
    def was_accepted(self) -> bool:
        """Whether the request was on a group before, so that the next one must not shed it."""
        return bool(self.redirects or self.handoffs or self.moves)

    @property
    def reserved_tokens(self) -> int:
        remaining = self.max_new_tokens - len(self.delivered)
        return self.context_tokens + max(0, min(remaining, RESERVE_NEW_TOKENS))

    def runs_on(self, group: int, epoch: int) -> bool:
        return self.attempt is not None and self.attempt.group == group and self.attempt.epoch == epoch

    def resume_state(self) -> ResumeState | None:
        """What another group needs to resume the request. None if no token was delivered: the request starts again."""
        if not self.delivered:
            return None
        return ResumeState(
            output_ids=self.delivered[:],
            cached_tokens=self.cached_tokens,
            input_logprobs_sent=True,  # they come with the first token
            correct_drafts=self.correct_drafts,
            versions=self.versions,
        )


class Journal:
    """All requests in flight by request id, and their attempts by wire id.

    A group may still produce tokens for a frontend that has crashed. ``incarnation`` keeps that frontend's attempts
    apart from those of this one.
    """

    def __init__(self, args: FailoverSettings, incarnation: str, mark: str = "") -> None:
        """``mark``: what all wire ids begin with (`wire_prefix_of`)."""
        self._args = args
        self._incarnation = incarnation
        self.mark = mark
        self._next_attempt = 0
        self._entries: dict[str, Entry] = {}
        self._by_wire: dict[str, Entry] = {}
        #: ids of the entries that have `Entry.marks`
        self.marked: set[str] = set()
        #: name of the weights with which requests begin
        self.weights = CHANGING
        #: name of the other weights that groups serve during a rolling update (`weights.rolling_plan`); None at other
        #: times
        self.other_weights: WeightsName | None = None

    def __len__(self) -> int:
        return len(self._entries)

    def get(self, rid: str) -> Entry | None:
        return self._entries.get(rid)

    def open(
        self,
        rid: str,
        prompt_tokens: int,
        max_new_tokens: int,
        non_resumable_reason: str | None = None,
        weights: WeightsName | None = None,
        bound_to: int | None = None,
    ) -> Entry:
        """``weights``: those of the request's call, if other requests of the call have begun. See `Entry` for the
        rest."""
        assert rid not in self._entries, f"request {rid} is already open"
        begins_with = self.weights if weights is None else weights
        entry = Entry(rid, prompt_tokens, max_new_tokens, begins_with, non_resumable_reason, bound_to)
        self._entries[rid] = entry
        return entry

    def plan_attempt(self, entry: Entry, group: int, epoch: int, now: float) -> Attempt:
        """Make an attempt that can add no token before `begin_attempt` gets it."""
        self._next_attempt += 1
        # SGLang aborts all ids that begin with the given one. The end mark keeps attempt 1 from aborting attempt 12.
        end = MIGRATED_SUFFIX if entry.was_accepted or entry.was_held else ";"
        wire_rid = f"{self.mark}{entry.rid}{WIRE_SEPARATOR}{self._incarnation}.{self._next_attempt}{end}"
        return Attempt(wire_rid, group, epoch, entry.reserved_tokens, now)

    def begin_attempt(
        self,
        entry: Entry,
        group: int,
        epoch: int,
        now: float = 0.0,
        weights: WeightsName | None = None,
        planned: Attempt | None = None,
    ) -> Attempt:
        """The request goes to an epoch of a group that has ``weights``. It must not be on any group."""
        assert self._entries.get(entry.rid) is entry, f"request {entry.rid} is not open"
        assert entry.attempt is None, f"request {entry.rid} already runs on group {entry.attempt}"
        has = self.weights if weights is None else weights
        assert not entry.delivered or entry.weights == has, f"request {entry.rid} continues with other weights"
        entry.started = entry.had_token = entry.is_progress_presumed = False
        entry.attempt = planned or self.plan_attempt(entry, group, epoch, now)
        entry.weights = has
        self._by_wire[entry.attempt.wire_rid] = entry
        return entry.attempt

    def serves(self, weights: WeightsName) -> bool:
        return weights in (self.weights, self.other_weights)

    def entry_of_attempt(self, wire_rid: str, group: int, epoch: int) -> Entry | None:
        """Find the request of a message that came from this epoch of a group; None if that attempt has ended."""
        entry = self._by_wire.get(wire_rid)
        return entry if entry is not None and entry.runs_on(group, epoch) else None

    def running(self, wire_rid: str) -> Entry | None:
        """The request of an attempt that has not ended."""
        return self._by_wire.get(wire_rid)

    def append_tokens(self, entry: Entry, tokens: Sequence[int], recorded: bool = False) -> None:
        """Append tokens that are being sent to the client. No other code writes to ``entry.delivered``.

        ``recorded``: the tokens come from the record of a failed frontend (`take_over`), not from an attempt.
        """
        assert recorded or entry.attempt is not None, f"token for request {entry.rid}, which runs nowhere"
        entry.delivered.extend(tokens)
        if not entry.had_token and not recorded and len(tokens):
            self.mark_progress(entry)

    def mark_progress(self, entry: Entry) -> None:
        """The current attempt has its first token.

        A relayed request calls this itself: its output is recorded as bytes (`router.relay.resume.transcript`).
        """
        entry.started = entry.had_token = True
        entry.is_progress_presumed = False

    def presume_progress(self, entry: Entry) -> None:
        """The group has outlived the prefill of a request that shows no output before its end."""
        entry.started = entry.had_token = entry.is_progress_presumed = True

    def add_strike(self, entry: Entry, strike: Strike) -> None:
        entry.strikes += (strike,)

    def inherit_strikes(self, entry: Entry, strikes: Sequence[Strike]) -> None:
        """``strikes``: those of an earlier request with the same body."""
        entry.strikes = (*strikes, *entry.strikes)
        entry.inherited_failovers += sum(strike.is_counted for strike in strikes)

    def mark_held(self, entry: Entry) -> None:
        entry.was_held = True

    def count_resend(self, entry: Entry) -> None:
        entry.resends += 1

    def attempts_left(self, entry: Entry) -> int:
        """How many more failovers and resends --max-redirects allows."""
        refunds = min(MAX_REFUNDS, sum(strike.is_refunded for strike in entry.strikes))
        failovers = entry.redirects - entry.uncounted_migrations + entry.inherited_failovers
        return self._args.max_redirects + refunds - failovers - entry.resends

    def forbid_resume(self, entry: Entry, why: str) -> None:
        """From now on the request can neither resume nor start again. ``why`` is a clause."""
        entry.has_begun, entry.non_resumable_reason = True, why

    def mark_started(self, entry: Entry, recomputed_tokens: int) -> None:
        """The group has scheduled the current attempt, and recomputes so many tokens that an earlier group had."""
        entry.started = True
        entry.recomputed_tokens += recomputed_tokens

    def note_reported(self, entry: Entry, cached_tokens: int, correct_drafts: list[int] | None) -> None:
        """Record what an output reported beside its tokens, so that a resumed attempt reports the same."""
        entry.cached_tokens = cached_tokens
        if correct_drafts is not None:
            entry.correct_drafts = correct_drafts

    def add_mark(self, entry: Entry, kind: Mark, why: str) -> None:
        """Tell the client ``why``, which is a clause. It replaces an earlier reason of the same kind."""
        self.add_marks(entry, {kind: why})

    def add_marks(self, entry: Entry, marks: Mapping[str, str]) -> None:
        """`add_mark` for the marks that another process has given the request."""
        if marks and self._entries.get(entry.rid) is entry:
            entry.marks.update(marks)
            self.marked.add(entry.rid)

    def note_identity(self, entry: Entry, identity: WeightsIdentity) -> None:
        """These weights have computed the request's tokens so far."""
        entry.identity = identity

    def note_adapter(self, entry: Entry, digest: str) -> None:
        """The response begins on the adapter files with this digest."""
        entry.adapter_digest = digest

    def note_version(self, entry: Entry, version: str, first_token: int) -> None:
        """The request's group generates its tokens from this index on with ``version``."""
        entry.versions = with_version(entry.versions, version, first_token)

    def span_update(self, entry: Entry, weights: WeightsName, keeps_kv: bool) -> None:
        """The request continues on the ``weights`` of an update. ``keeps_kv``: its group does not recompute its KV."""
        has_begun = (entry.started and entry.attempt is not None) or bool(entry.delivered)
        entry.has_older_kv |= has_begun and keeps_kv and weights != entry.weights
        entry.spans_update |= has_begun
        entry.weights = weights

    def start_again(self, entry: Entry) -> None:
        """Drop the tokens of a request that is on no group. Its client must have none of them."""
        assert entry.attempt is None and not entry.has_begun, f"request {entry.rid} cannot start again"
        del entry.delivered[:]
        entry.had_token = False
        entry.cached_tokens = 0
        entry.correct_drafts = []
        entry.identity = WeightsIdentity()
        entry.spans_update = entry.has_older_kv = False
        entry.marks.clear()

    def remove_mark(self, entry: Entry, kind: Mark) -> None:
        """For a mark about an attempt that has ended before its first token."""
        entry.marks.pop(kind, None)

    def change_weights(self, entry: Entry, weights: WeightsName) -> None:
        """Let a request that has not begun run on other weights."""
        assert entry.attempt is None and not entry.delivered, f"request {entry.rid} has begun"
        entry.weights = weights

    def take_over(self, entry: Entry, tokens: Sequence[int], state: TakeoverState) -> None:
        """Another frontend, which was lost, had given ``tokens`` to the client. The request is on no group yet."""
        assert self._entries.get(entry.rid) is entry and entry.attempt is None
        entry.identity = entry.identity.followed_by(state.identity)
        entry.adapter_digest = state.adapter_digest
        self.note_reported(entry, state.cached_tokens, state.correct_drafts)
        entry.redirects = state.redirects
        # The strikes that would refund these migrations are lost with their frontend.
        entry.uncounted_migrations = entry.redirects
        entry.recomputed_tokens = state.recomputed_tokens
        entry.versions = state.versions or entry.versions
        self.add_marks(entry, state.marks)
        self.append_tokens(entry, tokens, recorded=True)

    def end_takeover(self, entry: Entry) -> None:
        """All tokens of the other frontend are taken over. From now on the request counts as migrated."""
        assert self._entries.get(entry.rid) is entry and entry.attempt is None
        entry.redirects += bool(entry.delivered)

    def close(self, rid: str) -> Entry | None:
        """The request has ended, for whatever reason. Returns None if it had ended before."""
        entry = self._entries.pop(rid, None)
        if entry is not None:
            self._end_attempt(entry)
            self.marked.discard(rid)
        return entry

    def running_on(self, group: int, epoch: int) -> list[Entry]:
        return [entry for entry in self._by_wire.values() if entry.runs_on(group, epoch)]

    def by_group(self) -> defaultdict[int, list[Entry]]:
        """The requests on each group, in the order in which they were sent."""
        found: defaultdict[int, list[Entry]] = defaultdict(list)
        for entry in self._by_wire.values():
            if entry.attempt is not None:
                found[entry.attempt.group].append(entry)
        return found

    def end_for_migration(self, entry: Entry, counted: bool = False) -> None:
        """End an attempt whose request migrates. ``counted``: for --max-redirects, unlike a drain or a retry."""
        assert entry.attempt is not None
        self._end_attempt(entry)
        entry.redirects += 1
        entry.uncounted_migrations += not counted
        entry.ever_started |= entry.started

    def withdraw(self, entry: Entry) -> None:
        """End an attempt that only waits in its group's queue. The request moves to another group."""
        assert entry.attempt is not None and self.is_migratable(entry)
        self._end_attempt(entry)
        entry.moves += 1

    def hand_off(self, entry: Entry) -> None:
        """End an attempt whose prefill is done. The request resumes on a decode group."""
        assert entry.attempt is not None and entry.delivered and self.is_migratable(entry)
        self._end_attempt(entry)
        entry.handoffs += 1
        entry.ever_started = True

    def fence(self, group: int, epoch: int, counted: bool = True) -> list[Entry]:
        """The group is lost: end all its attempts. Returns their requests, those with the longest context first.

        The longest contexts cost most to recompute, so they get the capacity of the group with the shadow first.
        ``counted``: this migration counts for ``--max-redirects``.
        """
        lost = self.running_on(group, epoch)
        for entry in lost:
            self.end_for_migration(entry, counted)
        return sorted(lost, key=lambda entry: entry.context_tokens, reverse=True)

    def refusal(self, entry: Entry) -> Failure | None:
        """Why a request that has just lost its group cannot run again; None if it can."""
        rid = entry.rid
        if self.attempts_left(entry) < 0:
            moved = f"request {rid}: moved {self._args.max_redirects} times, the limit"
            if any(strike.incident.verdict is BlameVerdict.REPLICA for strike in entry.strikes):
                return Failure(503, f"{moved}, on a faulty replica: try another server", "no_group", RETRY_AFTER_S)
            return Failure(500, moved, "redirect_limit")
        if self.is_migratable(entry):
            return None
        if entry.bound_to is not None:
            why = f"worker group {entry.bound_to} was lost, and with it the request's session"
        elif entry.non_resumable_reason is not None:
            why = f"its worker group was lost and {entry.non_resumable_reason}"
        else:
            why = "its worker group was lost, and its model weights are no longer served"
            return Failure(500, f"request {rid}: {why}", "weights")
        return Failure(500, f"request {rid}: {why}", "not_continuable")

    def is_migratable(self, entry: Entry) -> bool:
        """Whether another group can start the request again, or resume it."""
        can_resume = entry.non_resumable_reason is None and self.serves(entry.weights)
        return entry.bound_to is None and (can_resume or not (entry.delivered or entry.has_begun))

    def _end_attempt(self, entry: Entry) -> None:
        if entry.attempt is not None:
            del self._by_wire[entry.attempt.wire_rid]
            entry.attempt = None
            if not entry.delivered:  # nothing of it is left, so it may begin on any weights
                entry.spans_update = entry.has_older_kv = False
