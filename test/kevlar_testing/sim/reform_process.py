"""The processes of the group in `reform_world`, and their fork server."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from kevlar_testing.sim import group_world
from kevlar_testing.sim.group_world import SEATS, GroupProcess
from sglang_kevlar.rank_reuse.reform_method import LEAVE

if TYPE_CHECKING:
    from kevlar_testing.sim.reform_world import World

SPARES = ("rank0", "rank1")
#: maximum seconds to import and load weights, to bind to an epoch, and to leave an epoch
LOADS, BINDS, LEAVES = 4.0, 1.0, 0.1


class Process(GroupProcess):
    """Its states are "loading", "waiting", "binding", "serving", "leaving", "dead" and "reaped"."""

    def __init__(self, world: World, pid: int, name: str, in_place: bool) -> None:
        super().__init__(world, pid, name, "loading", LOADS)
        self.in_place = in_place
        self.loaded = False
        #: the order that it has not read yet
        self.order: int | None = None
        self.asked = False
        self.error = ""
        #: whether its loop failed for its own reason; and the requests to leave that it has missed
        self.broke = False
        self.unheard = 0
        #: whether the supervisor has heard that it can leave an epoch
        self.can_leave = False

    @property
    def leaving(self) -> bool:
        """Whether the supervisor waits for it to leave."""
        return self in self.world.controller.reform.leaving

    @property
    def in_epoch(self) -> bool:
        return self.state in ("binding", "serving", "leaving")

    def waits(self) -> bool:
        """Whether a peer's loop has stalled, or the peer has crashed. The loops of all ranks run in lockstep."""
        return self.alone or (
            self.is_rank
            and any(
                peer.is_rank and peer.in_epoch and peer.epoch == self.epoch and (peer.hung or peer.state == "leaving")
                for peer in self.world.processes
            )
        )

    def kill(self) -> None:
        if self.alive:
            self.world.judge.killed(self)
        super().kill()

    def signal(self, number: int) -> None:
        assert number == LEAVE
        # It is lost if no handler is installed.
        if self.state == "serving" and not self.asked:
            self.asked = not self.world.faults.should_inject("request not heard", 0.1)
            self.unheard += not self.asked

    def die(self, by_itself: bool) -> None:
        super().die(by_itself)
        # The main thread has exited, but the rest of the process may exit slowly.
        slow = self.world.faults.should_inject("ends slowly", 0.2)
        self.seen_at = self.world.now + (self.world.faults.random.uniform(0.2, 2.0) if slow else 0.0)
        for peer in self.world.processes:
            if peer is not self and peer.in_epoch and peer.epoch == self.epoch and self.is_rank and peer.is_rank:
                peer.alone = True

    def say(self, status: str, **more: Any) -> None:
        self.outbox.append({"status": status, "epoch": self.epoch, **more})

    # ---- one step in each state

    def on_loading(self) -> None:
        if self.left > 0:
            return
        if self.world.faults.should_inject("load fails", 0.05) or (
            self.is_rank and not self.in_place and not self.world.loads_first_works
        ):
            self.fail("cannot load")
        else:
            self.state, self.loaded = "waiting", True
            self.say("loaded", can_leave=self.is_rank and not self.in_place)

    def fail(self, error: str) -> None:
        self.struck = True
        self.say("error", error=error)
        self.die(by_itself=True)

    def on_waiting(self) -> None:
        if self.order is not None:
            self.epoch, self.order = self.order, None
            self.state, self.alone = "binding", False
            self.left = self.world.faults.random.uniform(0.05, BINDS)
            peers = [p for p in self.world.processes if p.name in SEATS and p.told == self.epoch and p is not self]
            self.alone = self.is_rank and any(p.is_rank and not p.alive for p in peers)

    def on_binding(self) -> None:
        if self.alone:
            # SGLang's error, or a collective that waits for ever.
            if self.world.faults.random.random() < 0.5:
                self.fail("its peer is gone")
            else:
                self.hung = True
            return
        ranks = [p for p in self.world.processes if p.is_rank and p.in_epoch and p.epoch == self.epoch]
        if self.left > 0 or (self.is_rank and len(ranks) < len(SPARES)):
            return
        if self.world.faults.should_inject("binding fails", 0.03) or (
            self.is_rank and self.world.controller.reformed and not self.world.reforms_work
        ):
            self.fail("cannot bind")
        elif self.world.faults.should_inject("binding hangs", 0.02):
            self.hung = self.struck = True
        else:
            self.state = "serving"
            self.asked = False
            self.say("ready")

    def on_serving(self) -> None:
        if self.asked or (self.alone and self.world.faults.random.random() < 0.3):
            self.error = "" if self.asked else "connection closed by peer"
            self.asked = False
            self.state, self.left = "leaving", self.world.faults.random.uniform(0.0, LEAVES)
        elif self.is_rank and self.world.faults.should_inject("loop fails", 0.0005):
            self.struck = self.broke = True
            self.error = "an error in its loop"
            self.state, self.left = "leaving", 0.0

    def on_leaving(self) -> None:
        if self.left > 0:
            return
        if self.world.faults.should_inject("does not leave", 0.1):
            self.hung = self.struck = True
        elif not self.loaded or self.in_place:
            self.fail("its scheduler is over")
        else:
            self.state, self.alone = "waiting", False
            self.say("left", error=self.error)


class FakeForkServer(group_world.FakeForkServer):
    def __init__(self, world: World) -> None:
        self.world = world
        #: whether the current start is cold, without forks
        self.cold = False

    def begin(self, cold: bool = False) -> None:
        self.cold = cold

    def failed(self) -> None:
        assert not self.world.controller.reformed, "forks are blamed for a re-form"
