"""KV cache replication among three groups (`test_shadow_sim`), whose stores outlive their crashes. Each has
 the real `kv.replication.rank.RankShadow` with
its sender, store, exporter, lookups and promoter, stepped manually over a faulty network, transfer windows and clock.

Invariants: after any fault, KV in a store or a cache is bit for bit the KV of the tokens under which it is found. Once
faults stop, each shadow becomes complete in bounded time, and no source believes that its target holds a key that the
target lacks.
"""

from __future__ import annotations

import operator
import tempfile
import threading
import time
import zlib
from array import array
from contextlib import ExitStack
from functools import partial
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

from kevlar_testing.fakes.frontend_fakes import plan, tokenized
from kevlar_testing.invariants import check_invariants
from kevlar_testing.sim.faults import Faults, play
from kevlar_testing.sim.shadow_network import Clock, Ends, Network, SourceSocket, StoreSocket, Windows, over_tcp
from kevlar_testing.sim.shadow_pool import BLOCK, LAYOUT, as_block
from kevlar_testing.sim.shadow_rank import LONGEST, ROWS, Request, SimRank
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core import clock
from sglang_kevlar.core.group_source import Place
from sglang_kevlar.kv import transport
from sglang_kevlar.kv.common import insertion
from sglang_kevlar.kv.common.keys import KeyChain, root_key
from sglang_kevlar.kv.replication import exporter, links, sender, store_service
from sglang_kevlar.kv.replication import rank as rank_module
from sglang_kevlar.kv.replication.plans import ShadowPlans
from sglang_kevlar.kv.replication.store_client import StoreClient
from sglang_kevlar.kv.transport import choose

GROUPS = 3
STEPS = 300
#: virtual seconds within which a shadow is complete once faults stop: a silent session's timeout, and the reconnect
#: delay after a refusal
QUIET = 3 * (sender.ACK_TIMEOUT_S + sender.RECONNECT_DELAY_S)
#: steps between two checks of all stored KV
CHECK_INTERVAL_STEPS = 8


class Stepped(sender.ShadowSender):
    def start(self) -> None:
        """No thread: the world calls `_step`."""


class SteppedStore(StoreClient):
    """No process and no thread: a call is direct, and the world calls the server's `_step`."""

    descriptor = -1

    def __init__(self, services: dict[str, Any], spec: store_service.StoreSpec, address: str, *_: Any) -> None:
        """``services``: by address, those that earlier ranks have left."""
        if (service := services.get(address)) is None:
            service = services[address] = store_service.StoreService(spec)
        else:
            service._network = store_service.Network(spec.key)  # a simulated port belongs to one epoch
        service.attach(spec)
        self.service, self.memory, self._channel = service, service.store.memory, True
        self._lock, self._pinned_blocks = threading.RLock(), 0

    def start(self) -> None:
        pass

    _map = _unmap = start

    def _call(self, when_empty: Any, method: str, *arguments: Any) -> Any:
        return operator.attrgetter(method)(self.service)(*arguments)


class ShadowWorld:
    #: the folder with the labels of the stores
    labels: str

    def __init__(self, seed: int, only: frozenset[str] | None = None) -> None:
        self.faults = Faults(seed, only)
        self.clock = Clock()
        self.network = Network(self.faults, self.clock)
        self.windows = Windows(self.network)
        #: groups on another host than the rest
        self.far: set[int] = self.faults.random.choice([set(), {2}, {0, 2}])
        # In blocks: from a store that evicts all the time to one that holds everything. A store with the shadows of two
        # groups holds a request of each, or it would never be complete.
        self.capacity = self.faults.random.choice([24, 40] if self.far else [6, 16, 40])
        memory = self.capacity * LAYOUT.block_bytes / 2**30
        self.plan = plan(
            KevlarArgs(
                worker_groups=GROUPS,
                shadow_memory=memory,
                shadow_min_context=BLOCK,
                advertise="this host" if self.far else None,
            )
        )
        self.plans = ShadowPlans(self.plan, self)  # type: ignore[arg-type]
        self.draining: set[int] = set()
        self.weights = 0
        self.updating = 0
        self.epochs = [0] * GROUPS
        self.ranks: dict[int, SimRank] = {}
        self.down: dict[int, int] = dict.fromkeys(range(GROUPS), 1)
        #: bytes of every block that was ever computed, by key
        self.truth: dict[bytes, bytes] = {}
        #: the group that is starting, or whose threads are running, at the moment
        self.stepped = 0
        self.requests = self.promotions = 0
        self.trace: list[str] = []

    # -- surroundings of the ranks

    def channel(self, group: int, epoch: int, name: str) -> str:
        return f"{group} {epoch}"

    def shadow_counters(self, group: int, epoch: int, rank: int) -> str:
        return "/nowhere/counters"

    def store(self, name: str) -> str:
        return name

    def store_label(self, name: str) -> str:
        return f"{self.labels}/{name}"

    def listen(self, endpoint: str) -> Any:
        return StoreSocket(self.network, self.stepped, endpoint)

    def dial(self, endpoint: str) -> Any:
        return SourceSocket(self.network, self.stepped, endpoint)

    def ends(self, key: Any) -> Ends:
        group = self.stepped
        return Ends(self.listen, self.dial, self.channel(group, self.epochs[group], ""))

    def transport(self, name: str, host: str) -> Any:
        return self.windows if name == Windows.name else choose(name, host)

    def place(self, group: int) -> Place:
        endpoint = over_tcp(self.channel(group, self.epochs[group], ""))
        far = group in self.far
        return Place(str(group), "far" if far else "", not far, endpoints=(endpoint,) if self.far else ())

    def learn(self, weights: int, req: Request) -> None:
        """Record the true KV of a request that was computed with a single weight version."""
        chain = req.__dict__.setdefault("learned", KeyChain(root_key(str(weights), *req.origin), BLOCK))
        done, blocks = len(chain.keys), len(req.truth) // BLOCK
        chain.grow(req.tokens[done * BLOCK : blocks * BLOCK])
        for i in range(done, blocks):
            self.truth[chain.keys[i]] = as_block(req.truth[i * BLOCK : (i + 1) * BLOCK])

    def next_token(self, req: Request) -> int:
        """There are few distinct tokens, so that sequences share prefixes."""
        return zlib.crc32(repr((len(req.output_ids), req.origin_input_ids[-1])).encode()) % 2

    # -- load and faults

    def say(self, what: str) -> None:
        self.trace.append(f"{self.faults.step:5d} {self.clock.now:9.2f} {what}")

    def start_group(self, group: int) -> None:
        del self.down[group]
        self.epochs[group] += 1
        self.stepped = group
        self.ranks[group] = SimRank(self, group, self.epochs[group])
        self.say(f"group {group} starts, epoch {self.epochs[group]}")
        self.tell()

    def crash(self, group: int) -> None:
        dead = self.ranks.pop(group)
        preferred_group = self.plans.targets.get(group)
        dead.end()
        for sender_of in list(dead.server._sessions):
            dead.server._close(sender_of)
        place = self.channel(group, dead.epoch, "")
        del self.network.stores[place]
        self.network.stores.pop(over_tcp(place), None)
        self.down[group] = self.faults.random.randrange(1, 30)
        self.say(f"group {group} dies")
        self.tell()
        for req in dead.running:
            if preferred_group in self.ranks and len(req.tokens) < LONGEST:
                self.submit(self.ranks[preferred_group], req.tokens, req.origin, req.max_new - len(req.output_ids))

    def tell(self) -> None:
        """Send each group its replication target, as the frontend does."""
        weights = "" if self.updating else str(self.weights)
        channels: Any = [
            SimpleNamespace(
                group=group,
                epoch=rank.epoch,
                place=self.place(group),
                lifecycle=SimpleNamespace(
                    exact_weights=weights,
                    features_off=frozenset(),
                    reduced_layout=None,
                    known=SimpleNamespace(marks={}),
                ),
                assigns_shadow=lambda: True,
            )
            for group, rank in self.ranks.items()
        ]
        for channel, news in self.plans.news(channels, self.draining):
            self.ranks[channel.group].inbox.append(news)

    def submit(self, rank: SimRank, prompt: array[int], origin: Any, max_new: int) -> None:
        self.requests += 1
        message = tokenized(f"r{self.requests}", prompt, max_new, extra_key=origin[0], cache_salt=origin[1])
        rank.inbox.append(message)

    def new_request(self, rank: SimRank) -> None:
        draw = self.faults.random
        prompt = array("q", [draw.randrange(2)] * draw.randrange(2, 24) + [draw.randrange(2)])
        origin = draw.choice([(None, None), (None, None), ("adapter", None), (None, "tenant")])
        self.submit(rank, prompt, origin, draw.randrange(1, LONGEST - len(prompt)))

    def begin_update(self) -> None:
        self.updating = self.faults.random.randrange(1, 6)
        self.tell()
        self.weights += 1
        for rank in self.ranks.values():
            rank.inbox.append(("weights", self.weights))
            if self.faults.event("request behind an update", 0.7):
                self.new_request(rank)

    def inject_faults(self) -> None:
        should_inject, draw = self.faults.should_inject, self.faults.random
        if should_inject("clock jumps", 0.01):
            self.clock.now += draw.choice([1.0, 11.0, 70.0, 700.0])
        for group, rank in list(self.ranks.items()):
            if should_inject("crash", 0.006):
                self.crash(group)
                continue
            if should_inject("hang", 0.01):
                rank.hung = draw.randrange(1, 40)
            if should_inject("sender is slow", 0.06):
                rank.sender_hung = draw.randrange(1, 8)
            if should_inject("store is slow", 0.06):
                rank.store_hung = draw.randrange(1, 8)
            if len(rank.store) and should_inject("memory damaged", 0.04):
                index = rank.store._index
                slot = index.get(draw.choice(list(index._blocks))).slot
                rank.store.memory[slot][draw.randrange(LAYOUT.block_bytes)] ^= 1 << draw.randrange(8)
            if rank.tree.nodes and should_inject("cache evicted", 0.05):
                rank.tree.evict(rank.pool.capacity_tokens // 2)
            if rank.running and should_inject("request vanishes", 0.03):
                rank.abort(draw.choice(rank.running))
            if should_inject("flush", 0.004):
                rank.inbox.append(("flush", 0))
        if should_inject("one-way partition", 0.01):
            self.network.cut.add((draw.randrange(GROUPS), draw.randrange(GROUPS)))
        elif self.network.cut and self.faults.chance(0.05):
            self.network.cut.clear()
        if should_inject("drain", 0.006):
            self.draining ^= {draw.randrange(GROUPS)}
            self.tell()
        if not self.updating and should_inject("weight update", 0.004):
            self.begin_update()

    def step(self) -> None:
        faults = self.faults
        faults.next_step()
        self.clock.now += 0.05
        if not faults.over:
            self.inject_faults()
        if self.updating:
            self.updating -= 1
            if not self.updating:
                self.tell()
        for group in list(self.down):
            self.down[group] -= 1
            if self.down[group] <= 0:
                self.start_group(group)
        self.network.deliver()
        order = list(self.ranks.values())
        faults.random.shuffle(order)
        for rank in order:
            if rank.hung:
                rank.hung -= 1
                continue
            if faults.event("request", 0.15):
                self.new_request(rank)
            rank.step()
            self.threads(rank)
        self.check()

    def threads(self, rank: SimRank) -> None:
        self.stepped = rank.group
        if rank.sender_hung:
            rank.sender_hung -= 1
        elif rank.sender_wakes_at <= self.clock.now and not rank.sender._guarded(rank.sender._step):
            rank.sender_wakes_at = self.clock.now + 1.0
        self.network.deliver()
        if rank.store_hung:
            rank.store_hung -= 1
        else:
            rank.server._step()

    # -- invariants

    def check(self) -> None:
        for rank in self.ranks.values():
            link, outgoing = rank.sender.link, rank.sender
            assert 0 <= outgoing._staged <= outgoing.window_bytes, "more is copied than there is room for"
            assert len(outgoing._queue) <= outgoing.window_bytes // LAYOUT.block_bytes + 200
            if link is not None:
                assert link.used <= outgoing.window_bytes
                assert 0 <= link.in_flight_tokens * LAYOUT.token_bytes <= outgoing.window_bytes
            assert len(rank.server._sessions) <= GROUPS, "sessions of what is gone"
            assert len(rank.store) <= self.capacity
        if self.faults.step % CHECK_INTERVAL_STEPS == 0:
            self.look()

    def look(self) -> None:
        """Check every block that a lookup could find."""
        for rank in self.ranks.values():
            check_invariants(rank.store)
            for key, block in rank.store._index._blocks.items():
                data = rank.store.memory[block.slot].tobytes()
                if transport.checksum(memoryview(data)) == block.checksum:  # otherwise it is not found
                    assert self.truth.get(key) == data, f"group {rank.group} holds other KV than that of the tokens"

    def quiet(self) -> None:
        """With no more faults, shadows become complete, and every sender's view of its target is correct."""
        self.faults.over = True
        self.network.cut.clear()
        self.draining.clear()
        for rank in self.ranks.values():
            rank.hung = rank.sender_hung = rank.store_hung = 0
        self.tell()
        end = self.clock.now + QUIET
        fresh: dict[int, Request] = {}
        while True:
            self.step()
            self.clock.now += 0.2
            for group, rank in self.ranks.items():
                settled = not self.updating and rank.shadow.content == str(self.weights)
                if group not in fresh and settled and not rank.inbox:
                    for req in list(rank.running):  # also those that have only just come from the inbox
                        rank.abort(req)
                    fresh[group] = self.fresh(rank)
            why = self.unfinished(fresh)
            if why is None:
                break
            assert self.clock.now < end, f"the shadow does not become whole: {why}"

    def fresh(self, rank: SimRank) -> Request:
        """A request that keeps running, like one that began after the last fault."""
        length = LONGEST if self.capacity >= ROWS * LONGEST // BLOCK else BLOCK
        tokens = array("q", [100 + rank.group] * length)
        rank.inbox.append(tokenized(f"quiet{rank.group}", tokens, 10**6))
        return Request("", tokens, 0, None, None, self.weights)

    def unfinished(self, fresh: dict[int, Request]) -> str | None:
        if len(fresh) < GROUPS or self.down or self.updating:
            return "a group is down"
        for group, rank in self.ranks.items():
            target = self.ranks[self.plans.targets[group]]
            link = rank.sender.link
            if link is None or rank.sender._queue or link.in_flight_tokens or not self.network.quiet:
                return f"group {group} is not done"
            believed = [key for key in link.known if key not in target.store]
            if believed:
                return f"group {group} believes {len(believed)} blocks to be held that are not"
            chain = KeyChain(root_key(str(self.weights), None, None), BLOCK)
            chain.grow(fresh[group].origin_input_ids)
            if any(key not in target.store for key in chain.keys):
                return f"group {group}: a running request is not held"
        return None


def simulate(seed: int, only: frozenset[str] | None = None, steps: int = STEPS) -> ShadowWorld:
    """Raises AssertionError, with the world in the error's ``world``."""
    with ExitStack() as stack:
        world = ShadowWorld(seed, only)
        world.labels = stack.enter_context(tempfile.TemporaryDirectory())
        replacements = [
            (clock, "monotonic", world.clock.monotonic),
            (time, "thread_time", world.clock.thread_time),
            (rank_module, "Network", world.ends),
            (store_service, "Network", world.ends),
            (store_service, "listen", world.listen),
            (sender, "WINDOW_BYTES", 0),
            (sender, "STAGED_TOKENS", 0),
            (exporter, "DECODE_INTERVAL_STEPS", 1),
            (insertion, "evict_from_tree_cache", lambda tree, tokens: tree.evict(tokens)),
            (rank_module, "ShadowSender", Stepped),
            (rank_module, "StoreClient", partial(SteppedStore, {})),
            (links, "choose", world.transport),
            (transport, "xxh3_64_intdigest", zlib.crc32),  # which `shadow_network` can forge
            (rank_module, "min_over_dp_rank", lambda numbers: numbers),
        ]
        for module, name, value in replacements:
            stack.enter_context(patch.object(module, name, value))
        try:
            play(world, steps)
        finally:
            for each in world.ranks.values():
                each.end()
    return world
