"""`controllers_world` with a trainer, who updates the weights and overwrites their files while faults strike.

The world knows which weights the trainer has meant by each version, and which have computed each token.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

from fastapi import HTTPException

from kevlar_testing.event_loops import VirtualLoop
from kevlar_testing.fakes.frontend_fakes import FakeChannel
from kevlar_testing.sim.controllers_replica import Poison
from kevlar_testing.sim.controllers_world import play_controllers
from kevlar_testing.sim.weights_clients import Response, TracingWorld
from kevlar_testing.sim.weights_frontend import Manager, io_struct, without_sglang_runtime
from kevlar_testing.sim.weights_replica import WEIGHTS_FILE, Ranks, Weights, WeightsReplica, read_checkpoint
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.journal import Entry
from sglang_kevlar.core.membership import Event, GroupLost, GroupReady
from sglang_kevlar.core.weight_labels import DEFAULT_LABEL

CONTROL_TIMEOUT_S = 30.0


class WeightsWorld(TracingWorld):
    def __init__(self, loop: VirtualLoop, args: KevlarArgs) -> None:
        super().__init__(loop, args)
        self.ranks: dict[int, Ranks] = {}
        #: the weights that each version stands for; one that the frontend has made up gets those of its first token
        self.meant = {DEFAULT_LABEL: Weights.whole(0)}
        self.newest_checkpoint = -1
        #: checkpoints that no replica can load, and those that have another tokenizer than the server
        self.unloadable: set[int] = set()
        self.foreign: set[int] = set()
        #: by ticket, the donor of a copy and its weights
        self.offers: dict[str, tuple[Ranks, Weights]] = {}
        #: the groups that have lost a donor during a copy, and so may do without another try
        self.failed_to_copy: set[int] = set()
        #: the responses that a trainer's pause has interrupted
        self.paused_responses: set[Response] = set()
        self._have_joined: set[Ranks] = set()
        self._tasks: set[asyncio.Task[None]] = set()
        self.launch_folder = self.last_folder = Path(self._run_dir.name, "launch")
        self.save(self.launch_folder)

    def seed(self, seed: int) -> None:
        super().seed(seed)
        self.is_external = False

    def beside(self, work: Coroutine[Any, Any, None]) -> None:
        task = self.loop.create_task(self.watched(work))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # ---- the frontend --------------------------------------------------------------------------------------------

    def _start_frontend(self, loop: VirtualLoop, args: KevlarArgs) -> None:
        super()._start_frontend(loop, args)
        self.manager = Manager(self.actor, Paths(self._run_dir.name))
        self.controllers.rolling = self.manager.rolling
        self.actor.spawn(self.manager.plugin.restore())

    async def crash_frontend(self) -> None:
        self.manager.crash()
        await super().crash_frontend()

    def why_restart_harms(self) -> str:
        return self.manager.control.why_restart_harms()

    def control_reply(self, group: int, epoch: int, reply: Any) -> None:
        self.manager.control.answer((group, epoch), reply)

    def group_lost(self, group: int, epoch: int) -> None:
        self.manager.control.group_lost((group, epoch))

    async def prepare_group(self, channel: FakeChannel) -> str | None:
        await self.controllers.switches.prepare_group(channel)
        ranks, earlier_donors = self.ranks[channel.group], self._donors()
        reason = await self.manager.control.prepare(channel)
        self.note(f"group {ranks.group} has {ranks.weights} as {ranks.label}: {reason or 'it joins'}")
        if reason is None and not channel.lifecycle.is_over and ranks.weights != self.meant.get(ranks.label):
            donors = [label for _, label in earlier_donors & self._donors()]
            is_excused = ranks.group in self.failed_to_copy or ranks in self._have_joined
            self.expect(is_excused or ranks.label not in donors, "a replica does not copy its weights from a peer")
        self._have_joined.add(ranks)
        return reason

    def _donors(self) -> set[tuple[Ranks, str]]:
        serving = (self.ranks[known.id] for known in self.known if known.lifecycle.is_up_to_date)
        return {(ranks, ranks.label) for ranks in serving if ranks.weights == self.meant.get(ranks.label)}

    # ---- the replicas --------------------------------------------------------------------------------------------

    def start(self, group: int) -> None:
        epoch = self.ranks[group].epoch + 1 if group in self.ranks else 1
        self.ranks[group] = Ranks(self, group, epoch, read_checkpoint(self.launch_folder))
        super().start(group)

    def _announce(self, group: int) -> None:
        self.known[group].lifecycle.epoch = self.ranks[group].epoch - 1  # its supervisor counts, and not the frontend
        super()._announce(group)

    def opened(self, channel: FakeChannel) -> None:
        replica = self.replicas[channel.group] = WeightsReplica(self, channel)
        self.actor.spawn(replica.run())

    def report(self, events: list[Event]) -> None:
        for event in events:
            if isinstance(event, GroupReady):
                event.init_info.weights_id = self.ranks[event.group].first_fingerprint
            elif isinstance(event, GroupLost):
                self.note(f"group {event.group} is lost: {event.cause}")
                self.ranks[event.group].is_alive = False
        super().report(events)

    # ---- the clients ---------------------------------------------------------------------------------------------

    def send(self, response: Response) -> None:
        self.manager.serve(self.watched(self.manager.generate(response.request(), response.has_ended)))

    def check_output(self, response: Response, entry: Entry, is_last: bool) -> None:
        weights = [Weights.of_token(token) for token in response.tokens]
        reported = self.replicas[entry.attempt.group].labels[entry.attempt.wire_rid] if is_last else []
        meta_info = self.manager.meta_info(response.rid, reported)
        self._check_label(response, meta_info["weight_version"], weights[-1])
        if is_last:
            labels = [span["version"] for span in meta_info["weight_versions"] for _ in range(span["tokens"])]
            for label, each in dict.fromkeys(zip(labels, weights, strict=True)):
                self._check_label(response, label, each)
        is_of_one_model = len(set(weights)) == 1 or response in self.paused_responses
        self.expect(is_of_one_model, f"a response mixes weights: {response}")
        self.expect("unknown_weights" not in entry.marks, f"known weights are marked as unknown: {response}")

    def _check_label(self, response: Response, label: str, weights: Weights) -> None:
        meant = self.meant.setdefault(label, weights)
        self.expect(weights == meant, f"{response.rid} names version {label}, which is {meant}, but has {weights}")
        self.expect(weights.first == weights.second, f"{response.rid} comes from half an update: {weights}")
        self.expect(self.foreign.isdisjoint(weights), f"{response.rid} comes from weights with another tokenizer")

    def check_error(self, response: Response, kind: str) -> None:
        may_lose_weights = response.is_streamed or response in self.paused_responses
        self.expect(kind != "weights" or may_lose_weights, f"a response does not start again: {response}")

    # ---- the trainer ---------------------------------------------------------------------------------------------

    def next_checkpoint(self) -> int:
        self.newest_checkpoint += 1
        return self.newest_checkpoint

    def save(self, folder: Path, tokenizer: str = "ours") -> int:
        checkpoint = self.next_checkpoint()
        folder.mkdir(exist_ok=True)
        (folder / WEIGHTS_FILE).write_text(str(checkpoint))
        (folder / "tokenizer.json").write_text(tokenizer)
        self.note(f"checkpoint {checkpoint} is saved to {folder.name}")
        return checkpoint

    def label_for(self, checkpoint: int) -> str:
        self.meant[label := f"v{checkpoint}"] = Weights.whole(checkpoint)
        return label

    def disk_update(self) -> Any:
        """Save a checkpoint, often over the one that serves. Returns the request that loads it."""
        self.last_folder = Path(self._run_dir.name, self.random.choice("ab"))
        label = self.label_for(self.save(self.last_folder))
        return io_struct.UpdateWeightFromDiskReqInput(model_path=str(self.last_folder), weight_version=label)

    async def call(self, handler: Callable[[Manager], Coroutine[Any, Any, Any]]) -> bool | None:
        """An HTTP call. Returns whether it has succeeded, or None after a server error or a lost connection."""
        await asyncio.sleep(self.random.uniform(0.05, 0.5))
        await asyncio.wait([task := self.manager.serve(handler(self.manager))])
        if task.cancelled():
            return None
        try:
            result = task.result()
        except HTTPException as error:
            self.note(f"the trainer gets {error.status_code}: {error.detail}")
            return False if error.status_code < 500 else None
        self.note(f"the trainer gets {result}")
        return result is None or result[0]

    async def insist(self, method: str, make_request: Callable[[], Any]) -> bool:
        """As `call`, but repeated after errors."""
        for _ in range(8):
            self.note(method)
            if (result := await self.call(lambda manager: getattr(manager, method)(make_request()))) is not None:
                return result
            await asyncio.sleep(2)
        return False


# ---- what the trainer does -------------------------------------------------------------------------------------------


async def update_from_disk(w: WeightsWorld) -> bool | None:
    request = w.disk_update()
    return await w.call(lambda manager: manager.update_weights_from_disk(request))


async def update_that_fails(w: WeightsWorld) -> None:
    w.unloadable.add(w.newest_checkpoint + 1)
    await w.random.choice([update_from_disk, rolling_update])(w)


async def rolling_update(w: WeightsWorld) -> None:
    request = w.disk_update()
    if await w.call(lambda manager: manager.plugin.admin.roll_weights(request, grace=60)):
        await w.until(lambda: not w.manager.rolling.in_progress, "the rolling update ends")


async def overwrite_files(w: WeightsWorld) -> None:
    w.save(w.random.choice([w.last_folder, w.last_folder, w.launch_folder]))


async def overwrite_with_another_tokenizer(w: WeightsWorld) -> None:
    if w.last_folder != w.launch_folder:  # the ranks check that one themselves
        w.foreign.add(w.save(w.last_folder, tokenizer="another"))


async def delete_files(w: WeightsWorld) -> None:
    if w.last_folder != w.launch_folder:
        (w.last_folder / WEIGHTS_FILE).unlink(missing_ok=True)


async def _send_buckets(w: WeightsWorld) -> bool:
    checkpoint = w.next_checkpoint()
    label = w.label_for(checkpoint)

    def bucket(name: str) -> Callable[[], Any]:
        tensors = [f"{name} {checkpoint}".encode()]
        return lambda: io_struct.UpdateWeightsFromTensorReqInput(serialized_named_tensors=tensors, weight_version=label)

    are_sent = (
        await w.insist("begin_weight_update", io_struct.BeginWeightUpdateReqInput)
        and await w.insist("update_weights_from_tensor", bucket("first"))
        and await w.insist("update_weights_from_tensor", bucket("second"))
    )
    if are_sent:
        served = {w.ranks[known.id].weights for known in w.known if known.lifecycle.is_up_to_date}
        assert served <= {Weights.whole(checkpoint)}, f"all buckets of {label} are accepted, but have left {served}"
    return await w.insist("end_weight_update", io_struct.EndWeightUpdateReqInput) and are_sent


async def training_step(w: WeightsWorld) -> None:
    """Pause, update, continue. A trainer that is refused falls back to an update from disk."""
    mode = w.random.choice(["retract", "abort"])
    assert await w.insist("pause_generation", lambda: io_struct.PauseGenerationReqInput(mode=mode))
    w.paused_responses |= {each for each in w.responses.values() if each.rid in w.actor.dispatcher.in_flight}
    is_updated = await _send_buckets(w)
    while not is_updated:
        is_updated = await update_from_disk(w)
    assert await w.insist("continue_generation", io_struct.ContinueGenerationReqInput)


TRAINER_ACTIONS = {
    update_from_disk: 3,
    update_that_fails: 1.5,
    rolling_update: 2,
    training_step: 3,
    overwrite_files: 3,
    overwrite_with_another_tokenizer: 1,
    delete_files: 0.5,
}


# ---- what goes wrong meanwhile ---------------------------------------------------------------------------------------


async def replica_crashes(w: WeightsWorld) -> None:
    w.end(w.random.randrange(len(w.known)), "exit")


async def all_replicas_crash(w: WeightsWorld) -> None:
    for group in range(len(w.known)):
        w.end(group, "exit")


async def replica_stalls(w: WeightsWorld) -> None:
    if (replica := w.replicas.get(w.random.randrange(len(w.known)))) is not None:
        w.outages[replica.group] = w.loop.now, w.loop.now + w.random.choice([4, 10])
        replica.wake()


async def frontend_crashes(w: WeightsWorld) -> None:
    await w.crash_frontend()


async def operator_drains(w: WeightsWorld) -> None:
    group = w.random.randrange(len(w.known))
    if await w.call(lambda _: _succeeds(w.controllers.drain_group(group, 0.0))):
        await asyncio.sleep(w.random.uniform(0, 3))
        await w.controllers.undrain_group(group)


async def _succeeds(call: Coroutine[Any, Any, Any]) -> None:
    await call


async def audit_fails(w: WeightsWorld) -> None:
    auditor, group = w.controllers.auditor, w.random.randrange(len(w.known))
    await auditor.audit_now()
    w.corrupt_for[group] = 1
    await auditor.audit_now()
    w.corrupt_for[group] = 0


async def bad_request_arrives(w: WeightsWorld) -> None:
    if not w.manager.is_pause:
        w.ask(50, Poison("raises", 3))


FAULTS = {
    replica_crashes: 5,
    all_replicas_crash: 2,
    frontend_crashes: 2,
    replica_stalls: 1,
    operator_drains: 1,
    audit_fails: 0.5,
    bad_request_arrives: 0.5,
}


def simulate(
    seed: int,
    actions: dict[Callable[..., Any], float] = TRAINER_ACTIONS,
    faults: dict[Callable[..., Any], float] = FAULTS,
) -> None:
    async def train(w: WeightsWorld) -> None:
        for action in w.random.choices([*actions], [*actions.values()], k=5):
            w.note(action.__name__)
            await action(w)
            await asyncio.sleep(w.random.uniform(0, 5))

    async def script(w: WeightsWorld) -> None:
        await w.amid(train(w), faults)
        # Whatever has happened, an update from disk brings all replicas back.
        for _ in range(20):
            if await update_from_disk(w):
                break
            await asyncio.sleep(5)
        await w.until(lambda: w.all_serve() and not w.responses, "all groups serve, and all requests end", 700)
        served = {ranks.weights for ranks in w.ranks.values()}
        assert served == {Weights.whole(w.newest_checkpoint)}, f"the last update has left {served}"

    with without_sglang_runtime():
        play_controllers(script, 1 + (seed + 1) % 3, seed, kind=WeightsWorld, control_timeout=CONTROL_TIMEOUT_S)
