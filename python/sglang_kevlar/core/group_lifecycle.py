"""What is known of a worker group and of its life: the only record of the state that a group is in.

A life of a group is called an epoch. An object belongs to one life and not to the group, because the frontend acts on
events a moment after they happen, when the group may already be in its next life.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Literal

from sglang_kevlar.core.failure_detection import HELD_UP, TOLD_TO_END, EpochWatch
from sglang_kevlar.core.prefix_index import PrefixIndex
from sglang_kevlar.core.settings import FailoverSettings
from sglang_kevlar.core.weights_name import CHANGING

if TYPE_CHECKING:
    from sglang_kevlar.core.group_messages import KillGroupMessage

Role = Literal["active", "standby"]
#: docs/recovery.md has the table of these states, and of what leads from one to the next.
State = Literal["starting", "joining", "resting", "serving", "over"]
#: What a server does of each request, if it is one of SGLang's pairs: one server computes the prompt, and another one
#: makes the answer. Empty: it does both.
Half = Literal["", "prefill", "decode"]
#: what users see in /kevlar/status
Shown = Literal["starting", "ready", "suspect", "down", "draining"]
#: `KnownGroup.withheld` of a group that leaves for good
REMOVED = "it was removed"


class GroupLifecycle:
    """One life of a group.

    The `GroupTable` that has the group begins and ends it. In between `core.failover` lets it join and serve.
    """

    def __init__(self, known: KnownGroup, epoch: int, watch: EpochWatch, cause: str = "") -> None:
        self.known = known
        self.group = known.id
        self.epoch = epoch
        self.state: State = "starting"
        #: the state in which it ended
        self.ended_in: State | None = None
        #: why the last life ended, until this one is ready; and why this one ended
        self.cause = cause
        #: evidence about the processes
        self.watch = watch
        #: whether the frontend was told that the group is suspect, and that it is held up
        self.told = (False, False)
        #: the order to kill this epoch, repeated when it reports although it was given up
        self.kill: KillGroupMessage | None = None
        #: name of the weights that the group has (`weights.update_log`); empty while they change, or if nobody knows
        self.weights = CHANGING
        #: whether it has all changes that `weights.update_log` remembers, so that the next frontend need not repeat
        #: them
        self.has_changes = False
        #: how many requests it has of clients that are not ours, as far as it says
        self.elsewhere = 0
        #: whether it is being emptied to get other weights (`weights.rolling_update`)
        self.taken = False
        #: the group that kept this one's shadow when this one ended
        self.preferred_group: int | None = None
        #: whether a client has got a token from this life
        self.has_delivered = False
        #: whether the group has found the request of which it ends, so that no other is to blame
        self.poison_found = False
        #: of a server that makes answers: those whose KV has come to it, and so will
        self.partners: set[GroupLifecycle] = set()
        #: what it has probably cached
        self.prompts = PrefixIndex()

    def __str__(self) -> str:
        return f"worker group {self.group} (epoch {self.epoch})"

    def __repr__(self) -> str:
        return f"<{self}, {self.state}>"

    # ---- what others ask -----------------------------------------------------------------------------------------

    @property
    def serves(self) -> bool:
        """Whether the group gets requests."""
        return self.state == "serving"

    @property
    def is_up_to_date(self) -> bool:
        """Whether it has the same weights and adapters as the others, so that it could serve."""
        return self.state in ("resting", "serving")

    @property
    def has_joined(self) -> bool:
        """The same, or whether that was so when it ended."""
        return (self.ended_in or self.state) in ("resting", "serving")

    @property
    def is_ready(self) -> bool:
        """Whether all its processes are ready."""
        return self.state not in ("starting", "over")

    @property
    def is_over(self) -> bool:
        return self.state == "over"

    @property
    def is_emptied(self) -> bool:
        """Whether it gets no new requests: it is drained, withheld, or to get other weights."""
        return self.taken or self.known.draining or bool(self.known.withheld)

    @property
    def suspicions(self) -> tuple[str, ...]:
        """What may be wrong with the group, and is not proven yet."""
        return self.watch.suspicions

    @property
    def held_up(self) -> bool:
        """Whether its requests should move, because a process is held up or the group `leaves`. Groups of other hosts
        say so by their suspicions."""
        return any(why.endswith((HELD_UP, TOLD_TO_END)) for why in self.suspicions)

    @property
    def leaves(self) -> bool:
        """Whether the group ends as soon as it has no request."""
        return any(why.endswith(TOLD_TO_END) for why in self.suspicions)

    # ---- what happens --------------------------------------------------------------------------------------------

    def become_ready(self) -> None:
        """All processes are ready. The frontend connects, and sends the changes since the start."""
        self._go_on("joining", "starting")
        self.cause = ""

    def join(self) -> None:
        """The group has all changes."""
        self._go_on("resting", "joining")

    def serve(self) -> None:
        assert not self.is_emptied, f"{self} is to be empty"
        self._go_on("serving", "resting")

    def rest(self) -> None:
        self._go_on("resting", "serving")

    def leave(self) -> None:
        """The group gets other weights, or has to show that it has all changes."""
        self._go_on("joining", "resting", "serving")

    def end(self, cause: str) -> None:
        """The processes are dead, or will be killed: nothing brings this life back."""
        if not self.is_over:
            self.state, self.ended_in = "over", self.state
        self.cause = cause

    def _go_on(self, state: State, *before: State) -> None:
        assert self.state in before, f"{self!r} cannot be {state} now"
        self.state = state


class KnownGroup:
    """What this process knows of one group: what stays from one life to the next, and its life."""

    #: whether it goes on exactly with all that can go on at all
    exact = True

    def __init__(self, group: int, role: Role, args: FailoverSettings) -> None:
        self.id = group
        self.role: Role = role
        #: If an operator drains it: when what it still runs moves to other groups (monotonic time).
        self.moves_at: float | None = None
        #: why else it gets none, although it could serve: it leaves, or is not ready by those who run it
        self.withheld = ""
        self.half: Half = ""
        #: epoch 0 until the group is first heard of
        self.lifecycle = GroupLifecycle(self, 0, EpochWatch(args, 0.0))

    @property
    def epoch(self) -> int:
        return self.lifecycle.epoch

    @property
    def draining(self) -> bool:
        """Whether an operator keeps new requests away."""
        return self.moves_at is not None

    def moves_in(self, now: float) -> float | None:
        """Seconds until what a drained group runs is moved."""
        return None if self.moves_at is None else max(0.0, self.moves_at - now)

    @property
    def shown(self) -> Shown:
        lifecycle = self.lifecycle
        if not lifecycle.is_ready:
            return "down" if lifecycle.is_over else "starting"
        if self.draining or self.withheld:
            return "draining"
        if lifecycle.suspicions:
            return "suspect"
        return "starting" if lifecycle.state == "joining" else "ready"


def choose_serving(lives: Collection[GroupLifecycle], wanted: int) -> None:
    """Decide which of these groups get requests.

    All active groups serve that can, and a standby for each of the ``wanted`` ones that cannot. If none is wanted,
    because all have left on purpose, all standbys serve. A suspect group serves
    only when no other is left: on a machine with too little CPU, all groups may be suspect at once. A server that does
    only half of each request serves while one for the other half does.
    """
    able: dict[tuple[str, bool], list[GroupLifecycle]] = {}
    for lifecycle in lives:
        if lifecycle.is_up_to_date and not lifecycle.is_emptied:
            able.setdefault((lifecycle.weights, lifecycle.known.half == "prefill"), []).append(lifecycle)
    serving: set[GroupLifecycle] = set()
    for fit in able.values():
        can = [lifecycle for lifecycle in fit if not lifecycle.suspicions] or fit
        active = [lifecycle for lifecycle in can if lifecycle.known.role == "active"]
        standby = [lifecycle for lifecycle in can if lifecycle.known.role == "standby"]
        serving |= {*active, *standby[: max(0, (wanted or len(fit)) - len(active))]}
    paired = {lifecycle for lifecycle in serving if lifecycle.partners & serving}
    paired |= {partner for lifecycle in paired for partner in lifecycle.partners}
    serving = {lifecycle for lifecycle in serving if not lifecycle.known.half or lifecycle in paired}
    for lifecycle in lives:
        if lifecycle.serves and lifecycle not in serving:
            lifecycle.rest()
        elif not lifecycle.serves and lifecycle in serving:
            lifecycle.serve()
