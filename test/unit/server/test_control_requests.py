"""A runtime update reaches all serving groups or none. An invalid update is refused and never replayed."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable, Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from fastapi import HTTPException

from kevlar_testing.fakes.lifecycles import lifecycle
from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.managers.io_struct import (  # noqa: E402
    AddExternalCorpusReqInput,
    AddExternalCorpusReqOutput,
    AttachHiCacheStorageReqInput,
    AttachHiCacheStorageReqOutput,
    BeginWeightUpdateReqInput,
    BeginWeightUpdateReqOutput,
    CheckWeightsReqInput,
    CheckWeightsReqOutput,
    ContinueGenerationReqInput,
    DestroyWeightsUpdateGroupReqInput,
    DestroyWeightsUpdateGroupReqOutput,
    EndWeightUpdateReqInput,
    EndWeightUpdateReqOutput,
    FlushCacheReqInput,
    FlushCacheReqOutput,
    FreezeGCReq,
    GetInternalStateReq,
    GetInternalStateReqOutput,
    InitWeightsUpdateGroupReqInput,
    InitWeightsUpdateGroupReqOutput,
    LoadLoRAAdapterFromTensorsReqInput,
    LoadLoRAAdapterReqInput,
    LoRAUpdateOutput,
    PauseGenerationReqInput,
    ProfileReq,
    ProfileReqOutput,
    ProfileReqType,
    ReleaseMemoryOccupationReqInput,
    ReleaseMemoryOccupationReqOutput,
    SetInternalStateReq,
    SetInternalStateReqOutput,
    UnloadLoRAAdapterReqInput,
    UpdateWeightFromDiskReqInput,
    UpdateWeightFromDiskReqOutput,
    UpdateWeightsFromDistributedReqInput,
    UpdateWeightsFromDistributedReqOutput,
    UpdateWeightsFromTensorReqInput,
    UpdateWeightsFromTensorReqOutput,
    UpdateWeightVersionReqOutput,
)

from kevlar_testing.event_loops import run_virtual  # noqa: E402
from sglang_kevlar.core import clock  # noqa: E402
from sglang_kevlar.core.connected_groups import ConnectedGroups  # noqa: E402
from sglang_kevlar.core.evidence import FailureFacts, Incident  # noqa: E402
from sglang_kevlar.core.group_source import Place  # noqa: E402
from sglang_kevlar.core.weights_name import PRELOADED, UNNAMED  # noqa: E402
from sglang_kevlar.observability.metrics import NoMetrics  # noqa: E402
from sglang_kevlar.upstream import model_files  # noqa: E402
from sglang_kevlar.weights import control_guards  # noqa: E402
from sglang_kevlar.weights.adapter_replay import FROM_TENSORS, MISSING  # noqa: E402
from sglang_kevlar.weights.control_replay import ReplayingControlRequests  # noqa: E402
from sglang_kevlar.weights.kept_changes import KeptChanges  # noqa: E402
from sglang_kevlar.weights.messages import (  # noqa: E402
    FetchWeightsReq,
    FetchWeightsReqOutput,
    ServeWeightsReq,
    ServeWeightsReqOutput,
)
from sglang_kevlar.weights.update_log import UpdateLog  # noqa: E402
from sglang_kevlar.worker.messages import RefusedReqOutput  # noqa: E402

HOLD_TIMEOUT_S = 60.0
MAX_REDIRECTS = 3


class World:
    """Fake groups that record the messages they are sent. The test triggers their replies."""

    def __init__(self, timeout: float = 20.0, parts: int = 1, file: Path | None = None) -> None:
        """``file``: of the update log. A second world with the same file is the next frontend."""
        self.channels: dict[int, Any] = {}
        #: all groups, if some are lost
        self.known: list[int] = []
        self.router = SimpleNamespace(groups={}, requests_on=lambda group: 0)
        self.replaced_labels: dict[int, str] = {}
        self.journal = SimpleNamespace(weights="0")
        #: this object is the fake of `ConnectedGroups`, too
        self.groups = self
        #: the verdicts on lost epochs
        self.incidents: dict[tuple[int, int], Incident] = {}
        self.dispatcher = SimpleNamespace(
            journal=self.journal,
            in_flight={},
            calls=(),
            args=SimpleNamespace(max_redirects=MAX_REDIRECTS),
            detector=SimpleNamespace(incident=lambda *member: self.incidents[member]),
            waiting=SimpleNamespace(queue=SimpleNamespace(timeout_s=HOLD_TIMEOUT_S), requeue=lambda rids: None),
        )
        self.sent: list[tuple[int, Any]] = []
        self.killed: list[tuple[int, int]] = []
        #: for each flush of the KV of lost groups, the groups that were serving
        self.flushed: list[Any] = []
        #: whether KV cache replication is suspended
        self.flushing = False
        #: whether the groups are idle, and so confirm a flush immediately
        self.idle = True
        self.changes = UpdateLog(frozenset(), file and str(file))
        self.worker_groups = SimpleNamespace(
            kill=lambda group, epoch, why: self.killed.append((group, epoch)),
            skip_backoff=lambda: None,
            ids=lambda: sorted(self.known or self.channels),
        )
        self.control = ReplayingControlRequests(
            self,  # type: ignore[arg-type]
            self.flushed.append,
            self.changes,
            tp_size=2,
            timeout=timeout,
            metrics=NoMetrics(),
            parts=parts,
        )
        self.flush = self.control.communicator("flush", FlushCacheReqOutput)
        self.disk = self.control.communicator("disk", UpdateWeightFromDiskReqOutput)
        self.lora = self.control.communicator("lora", LoRAUpdateOutput)
        self.init = self.control.communicator("init", InitWeightsUpdateGroupReqOutput)
        self.live = self.control.communicator("live", UpdateWeightsFromDistributedReqOutput)

    async def first_group(self) -> None: ...

    async def before_control(self, request) -> None: ...

    def notify_hooks(self) -> None: ...

    def set_flushing(self, flushing: bool) -> None:
        assert flushing != self.flushing
        self.flushing = flushing

    def set_weights(self, channels: Any, weights: str) -> None:
        for channel in channels:
            channel.lifecycle.weights = weights

    compare_weights = ConnectedGroups.compare_weights

    def send(self, channel: Any, message: Any) -> bool:
        if self.idle and isinstance(message, FlushCacheReqInput):
            asyncio.get_running_loop().call_soon(self.answer, channel.group, FlushCacheReqOutput(success=True))
            return True
        self.sent.append((channel.group, message))
        return True

    def channel(self, group: int, epoch: int = 1, up_to_date: bool = True) -> Any:
        self.channels[group] = SimpleNamespace(
            group=group,
            epoch=epoch,
            lifecycle=lifecycle(group, epoch, "out_of_rotation" if up_to_date else "joining", weights="0"),
            closed=False,
            remote=False,
            place=Place(str(group)),
            refusal=lambda request: None,
        )
        return self.channels[group]

    def lose(self, group: int, is_killed: bool = False, failed_s_ago: float = 0.0) -> None:
        """``is_killed``: by a signal from outside, which clears all requests."""
        channel = self.channels.pop(group)
        facts = FailureFacts(is_from_outside=is_killed)
        began_at = clock.monotonic() - failed_s_ago
        self.incidents[group, channel.epoch] = Incident(group, channel.epoch, facts=facts, began_at=began_at)
        channel.closed = True
        channel.lifecycle.end("lost")
        self.control.group_lost((group, channel.epoch))

    def answer(self, group: int, answer: Any) -> None:
        assert self.control.answer((group, self.channels[group].epoch), answer)


def play(script: Callable[[World], Coroutine[Any, Any, None]], timeout: float = 20.0, parts: int = 1) -> None:
    async def main() -> None:
        await script(World(timeout, parts))

    run_virtual(main())


async def begin(call: Coroutine[Any, Any, Any]) -> asyncio.Task[Any]:
    task = asyncio.ensure_future(call)
    await steps()
    return task


async def steps() -> None:
    """Let all tasks run until they block. On a busy machine, 10 ms may pass before their next step."""
    await asyncio.sleep(0.01)
    for _ in range(50):
        await asyncio.sleep(0)


def disk(path: str = "/w") -> Any:
    return UpdateWeightFromDiskReqInput(model_path=path)


def done(success: bool = True, message: str = "done") -> Any:
    return UpdateWeightFromDiskReqOutput(success=success, message=message, num_paused_requests=0)


def live() -> Any:
    return UpdateWeightsFromDistributedReqInput(names=[], dtypes=[], shapes=[])


def load(name: str = "a") -> Any:
    return LoadLoRAAdapterReqInput(lora_name=name, lora_path="/p")


async def restart(w: World, group: int, epoch: int) -> None:
    """The group serves again, and a call that waits has noticed."""
    w.channel(group, epoch)
    await asyncio.sleep(1)


def recipients(w: World) -> list[int]:
    return [group for group, _ in w.sent]


def test_request_that_crashes_a_group_twice_is_neither_forwarded_nor_replayed() -> None:
    async def script(w: World) -> None:
        w.channel(0), w.channel(1)
        call = await begin(w.lora(load()))
        assert len(w.changes.replay()) == 1
        w.lose(0)
        await asyncio.sleep(10)
        assert w.changes.replay() == [] and not call.done()
        await restart(w, 0, 2)
        w.lose(0)
        with pytest.raises(HTTPException, match=r"worker group 0 was lost while handling this request \(attempt 2\)"):
            await call
        assert recipients(w) == [0, 0]
        assert w.changes.replay() == [] and await w.control.prepare(w.channel(0, 3, up_to_date=False)) is None

    play(script)


def test_a_suspected_update_is_tried_on_its_restarted_group_first_with_a_whole_timeout() -> None:
    async def script(w: World) -> None:
        w.channel(0), w.channel(1)
        call = await begin(w.control.update_weights_from_disk(update := disk()))
        await asyncio.sleep(w.control.timeout - 2)
        w.lose(0)
        await asyncio.sleep(HOLD_TIMEOUT_S - 2)
        await restart(w, 0, 2)
        await asyncio.sleep(w.control.timeout - 2)
        for group in (0, 1):
            w.answer(group, done())
            await steps()
        assert [reply.success for reply in await call] == [True, True]
        assert recipients(w) == [0, 0, 1] and w.changes.replay() == [update] and not w.killed

    play(script)


@pytest.mark.parametrize("loss", [{"is_killed": True}, {"failed_s_ago": 1.0}], ids=["cleared", "not begun"])
def test_an_update_that_is_not_to_blame_goes_to_another_group_at_once(loss: dict[str, Any]) -> None:
    async def script(w: World) -> None:
        w.channel(0), w.channel(1)
        call = await begin(w.control.update_weights_from_disk(update := disk()))
        w.lose(0, **loss)
        await steps()
        w.answer(1, done())
        assert (await call)[0].success and recipients(w) == [0, 1] and w.changes.replay() == [update]

    play(script)


def test_a_call_that_loses_group_after_group_ends_at_max_redirects() -> None:
    async def script(w: World) -> None:
        call = await begin(w.lora(load()))
        for epoch in range(1 + MAX_REDIRECTS):
            await restart(w, 0, epoch)
            w.lose(0, is_killed=True)
        with pytest.raises(HTTPException, match="attempt 4"):
            await call

    play(script)


def test_a_suspected_call_fails_if_its_group_does_not_return() -> None:
    async def script(w: World) -> None:
        w.channel(0), w.channel(1)
        call = await begin(w.lora(load()))
        w.lose(0)
        with pytest.raises(HTTPException, match="may have crashed worker group 0, which has not restarted within 60 s"):
            await call
        assert recipients(w) == [0]

    play(script)


def test_calls_wait_for_the_only_group_each_up_to_the_hold_timeout() -> None:
    async def script(w: World) -> None:
        early = [await begin(w.flush(FlushCacheReqInput())) for _ in range(2)]
        await asyncio.sleep(HOLD_TIMEOUT_S / 2)
        late = await begin(w.flush(FlushCacheReqInput()))
        await asyncio.sleep(HOLD_TIMEOUT_S / 2 + 1)
        assert [call.exception().status_code for call in early] == [503, 503]
        await restart(w, 0, 2)
        assert (await late)[0].success

    play(script)


def test_a_waiting_update_whose_caller_has_left_is_never_sent() -> None:
    async def script(w: World) -> None:
        (await begin(w.control.update_weights_from_disk(disk()))).cancel()
        await asyncio.sleep(1)
        await restart(w, 0, 2)
        assert not w.sent and w.changes.is_empty

    play(script)


def test_polls_and_discards_do_not_wait_for_a_group() -> None:
    async def script(w: World) -> None:
        poll = w.control.communicator("state", GetInternalStateReqOutput)(GetInternalStateReq())
        for call in (poll, w.control.flush_under_load()):
            assert (await begin(call)).exception().status_code == 503

    play(script)


@pytest.mark.parametrize("is_rolled_back", [False, True])
def test_a_starting_group_catches_up_with_an_update_that_overtakes_its_load(is_rolled_back: bool) -> None:
    """But not if it has loaded a rolled back update, of which a later one might leave some tensors."""

    async def script(w: World) -> None:
        w.channel(0)
        call = await begin(w.control.update_weights_from_disk(disk("/first")))
        preparing = await begin(w.control.prepare(w.channel(1, up_to_date=False)))
        w.answer(0, done(not is_rolled_back))
        await call
        call = await begin(w.control.update_weights_from_disk(second := disk("/second")))
        w.answer(0, done())
        await call
        w.answer(1, done())
        await steps()
        if is_rolled_back:
            assert "rolled back" in await preparing
        else:
            assert w.sent[-1] == (1, second)
            w.answer(1, done())
            assert await preparing is None and w.channels[1].lifecycle.weights == w.changes.content

    play(script)


def test_a_collective_is_not_repeated() -> None:
    async def script(w: World) -> None:
        w.channel(0)
        call = await begin(w.live(live()))
        w.lose(0, is_killed=True)
        with pytest.raises(HTTPException, match="attempt 1"):
            await call

    play(script)


@pytest.mark.parametrize("is_killed", [False, True])
def test_a_bucket_of_an_open_update_goes_to_another_group_only_if_it_is_cleared(is_killed: bool) -> None:
    async def script(w: World) -> None:
        w.channel(0), w.channel(1)
        w.changes.record(BeginWeightUpdateReqInput())
        bucket = UpdateWeightsFromTensorReqInput(serialized_named_tensors=[b"", b""])
        call = await begin(w.control.communicator("tensor", UpdateWeightsFromTensorReqOutput)(bucket))
        w.lose(0, is_killed)
        await steps()
        if is_killed:
            w.answer(1, UpdateWeightsFromTensorReqOutput(success=True, message=""))
            assert (await call)[0].success
        else:
            assert call.exception().status_code == 500 and recipients(w) == [0]

    play(script)


def test_a_bucket_never_reaches_a_group_that_has_restarted_since_its_update_began() -> None:
    """The flush before the bucket survives the crash."""

    async def script(w: World) -> None:
        w.idle = False
        w.channel(0)
        w.changes.record(BeginWeightUpdateReqInput())
        bucket = UpdateWeightsFromTensorReqInput(serialized_named_tensors=[b"", b""], flush_cache=True)
        call = await begin(w.control.communicator("tensor", UpdateWeightsFromTensorReqOutput)(bucket))
        w.lose(0, is_killed=True)
        w.idle = True
        await restart(w, 0, 2)
        with pytest.raises(HTTPException, match="was rolled back"):
            await call
        assert all(message is not bucket for _, message in w.sent)

    play(script)


def test_when_the_weights_turn_out_to_be_lost_only_an_update_from_disk_keeps_waiting() -> None:
    async def script(w: World) -> None:
        w.changes.record(live())
        flush = await begin(w.flush(FlushCacheReqInput()))
        assert not flush.done(), "a reset may bring the weights back"
        assert await w.control.prepare(w.channel(0, 2, up_to_date=False)) is not None
        w.lose(0)
        with pytest.raises(HTTPException, match="no worker group can restart: model weights were changed"):
            await flush
        call = await begin(w.control.update_weights_from_disk(disk()))
        await begin(w.control.prepare(w.channel(0, 3, up_to_date=False)))
        w.lose(0, is_killed=True)
        await begin(w.control.prepare(w.channel(0, 4, up_to_date=False)))
        w.answer(0, done())
        assert (await call)[0].success

    play(script)


@pytest.mark.parametrize(
    ("create", "use", "reply"),
    [
        (ProfileReq(), ProfileReq(req_type=ProfileReqType.STOP_PROFILE), ProfileReqOutput),
        (CheckWeightsReqInput(action="snapshot"), CheckWeightsReqInput(action="compare"), CheckWeightsReqOutput),
    ],
    ids=["profile", "snapshot"],
)
@pytest.mark.parametrize("restarted", [[0], [0, 1]])
def test_a_call_that_needs_lost_state_goes_to_its_holders_or_names_the_restart(
    create: Any, use: Any, reply: type, restarted: list[int]
) -> None:
    async def script(w: World) -> None:
        ask = w.control.communicator("ask", reply)
        w.channel(0), w.channel(1)
        await begin(ask(create))
        for group in (0, 1):
            w.answer(group, reply(success=True, message="done"))
            await steps()
        for group in restarted:
            w.lose(group)
            await restart(w, group, 2)
        w.sent.clear()
        call = await begin(ask(use))
        if restarted == [0]:
            w.answer(1, reply(success=True, message="done"))
            (result,) = await call
            assert recipients(w) == [1] and "lost in the restart of worker group 0" in result.message
        else:
            assert "lost in the restart of worker group 0, 1" in call.exception().detail and not w.sent

    play(script)


@pytest.mark.parametrize("restarted", [[0], [0, 1]])
def test_storage_status_names_the_restart_until_the_backend_is_attached_again(
    monkeypatch: pytest.MonkeyPatch, restarted: list[int]
) -> None:
    from sglang.srt.managers.tokenizer_manager import TokenizerManager

    from sglang_kevlar.server.tokenizer_manager import KevlarTokenizerManager

    monkeypatch.setattr(TokenizerManager, "config_value", lambda self, name: "file")

    async def script(w: World) -> None:
        manager = object.__new__(KevlarTokenizerManager)
        manager._control = w.control
        ask = w.control.communicator("attach", AttachHiCacheStorageReqOutput)

        async def attach() -> None:
            w.sent.clear()
            call = await begin(ask(AttachHiCacheStorageReqInput(hicache_storage_backend="file")))
            for turn in range(2):
                w.answer(recipients(w)[turn], AttachHiCacheStorageReqOutput(success=True, message="done"))
                await steps()
            await call

        w.channel(0), w.channel(1)
        await attach()
        assert manager.config_value("hicache_storage_backend") == "file"
        for group in restarted:
            w.lose(group)
            await restart(w, group, 2)
        with pytest.raises(HTTPException, match="storage backend was lost in the restart of worker group 0"):
            manager.config_value("hicache_storage_backend")
        assert manager.config_value("load_format") == "file"
        await attach()
        assert manager.config_value("hicache_storage_backend") == "file"

    play(script)


def test_a_process_group_can_be_destroyed_after_a_member_has_restarted() -> None:
    async def script(w: World) -> None:
        destroy = w.control.communicator("destroy", DestroyWeightsUpdateGroupReqOutput)
        w.channel(0)
        w.control.broadcast(init(3))
        w.lose(0)
        await restart(w, 0, 2)
        for is_known in (True, False):
            call = await begin(destroy(DestroyWeightsUpdateGroupReqInput(group_name="t")))
            w.answer(0, DestroyWeightsUpdateGroupReqOutput(success=False, message="it does not exist"))
            assert (await call)[0].success is is_known

    play(script)


def test_group_that_failed_an_update_restarts_and_the_update_succeeds() -> None:
    async def script(w: World) -> None:
        w.channel(0), w.channel(1)
        update = disk()
        call = await begin(w.control.update_weights_from_disk(update))
        w.answer(0, done())
        await steps()
        w.answer(1, done(False, "no such file"))
        (answer,) = await call
        assert answer.success and "worker group 1" in answer.message and "no such file" in answer.message
        assert w.killed == [(1, 1)] and w.changes.replay() == [update] and w.journal.weights == w.changes.content != "0"

    play(script)


@pytest.mark.parametrize(
    ("said", "spoiled"),
    [
        ("Failed: x. Rolling back to original weights.", True),
        ("Weights were updated, but the cache was not flushed because requests are still running or queued.", True),
        ("x", False),
    ],
)
def test_update_failing_on_the_first_group_is_rolled_back_and_mixed_weights_never_serve(
    said: str, spoiled: bool
) -> None:
    async def script(w: World) -> None:
        w.channel(0), w.channel(1)
        call = await begin(w.control.update_weights_from_disk(disk()))
        w.answer(0, done(False, said))
        assert not any(answer.success for answer in await call)
        assert w.changes.replay() == [] and w.killed == ([(0, 1)] if spoiled else [])
        assert [group for group, _ in w.sent] == [0] and w.channels[1].lifecycle.weights == "0"

    play(script)


def test_group_restarts_if_an_update_replayed_to_it_fails_elsewhere() -> None:
    async def script(w: World) -> None:
        w.channel(0)
        update = disk()
        call = await begin(w.control.update_weights_from_disk(update))
        late = w.channel(1, up_to_date=False)
        preparing = await begin(w.control.prepare(late))
        assert w.sent[-1] == (1, update)
        w.answer(1, done())
        assert await preparing is None
        late.lifecycle.join()
        w.answer(0, done(False))
        await call
        assert w.killed == [(1, 1)] and w.changes.replay() == []

    play(script)


def test_update_from_disk_recovers_groups_that_could_not_catch_up() -> None:
    async def script(w: World) -> None:
        w.channel(0)
        call = await begin(w.live(live()))
        w.answer(0, UpdateWeightsFromDistributedReqOutput(success=True, message=""))
        await call
        w.lose(0)
        assert "only the running groups" in str(await w.control.prepare(w.channel(0, 2, up_to_date=False)))
        w.lose(0)

        update, weights = disk(), w.journal.weights
        call = await begin(w.control.update_weights_from_disk(update))
        # The held request had tokens of weights that no group has any more.
        assert w.journal.weights == w.changes.content != weights
        preparing = await begin(w.control.prepare(w.channel(0, 3, up_to_date=False)))
        w.answer(0, done())
        assert await preparing is None
        assert (await call)[0].success and w.changes.not_replayable is None

    play(script)


def test_promoted_standby_with_current_weights_is_not_sent_them_again() -> None:
    async def script(w: World) -> None:
        w.channel(0)
        update = disk()
        update.weight_version = "7"
        call = await begin(w.control.update_weights_from_disk(update))
        w.answer(0, done())
        await call

        async def next_epoch(epoch: int, found: str) -> asyncio.Task[Any]:
            w.lose(0)
            w.sent.clear()
            w.channel(0, epoch, up_to_date=False).lifecycle.weights = found
            return await begin(w.control.prepare(w.channels[0]))

        preparing = await next_epoch(2, w.changes.content)
        w.answer(0, UpdateWeightVersionReqOutput())
        assert await preparing is None
        assert [message.new_version for _, message in w.sent] == ["7"]
        old = w.changes.content
        w.changes.record(live())  # an update that cannot be replayed
        assert "out of date" in str(await (await next_epoch(3, old)))
        preparing = await next_epoch(4, w.changes.content)
        for _ in range(2):
            w.answer(0, UpdateWeightVersionReqOutput())
            await steps()
        assert await preparing is None and w.channels[0].lifecycle.has_all_updates

    play(script)


def test_group_with_preloaded_weights_serves_only_after_an_update_from_disk() -> None:
    async def script(w: World) -> None:
        def prepare(group: int) -> Any:
            w.channel(group, up_to_date=False).lifecycle.weights = PRELOADED
            return w.control.prepare(w.channels[group])

        assert "those of the command line" in str(await prepare(0))
        update = rolling(w, needed=True)
        assert "those of the command line" in str(await prepare(1))
        w.control.rolling.needed = False
        preparing = await begin(prepare(2))
        assert w.sent == [(2, update)]
        w.answer(2, done())
        assert await preparing is None and w.channels[2].lifecycle.weights == w.changes.content

    play(script)


def test_update_from_disk_recovers_a_group_whose_donor_was_lost() -> None:
    async def script(w: World) -> None:
        w.channel(0)
        w.changes.record(live())
        preparing = await begin(w.control.prepare(w.channel(1, up_to_date=False)))
        asked = w.sent[-1][1]
        assert isinstance(asked, ServeWeightsReq)
        w.answer(0, ServeWeightsReqOutput(ticket=asked.ticket, success=False, message="they change", busy=True))
        await asyncio.sleep(0)
        w.lose(0)
        update = disk()
        call = await begin(w.control.update_weights_from_disk(update))
        while w.sent[-1] != (1, update):
            await asyncio.sleep(0.01)
        w.answer(1, done())
        assert await preparing is None and (await call)[0].success

    play(script)


@pytest.mark.parametrize("is_open", [False, True])
async def test_an_update_waits_for_an_overtaken_copy_unless_it_is_part_of_an_open_update(is_open: bool) -> None:
    w = World()
    w.channel(0)
    w.changes.record(live())
    preparing = await begin(w.control.prepare(w.channel(1, up_to_date=False)))
    w.changes.record(BeginWeightUpdateReqInput() if is_open else live())
    w.answer(0, ServeWeightsReqOutput(ticket=w.sent[-1][1].ticket, success=False, message="they change", busy=True))
    await steps()
    assert (await begin(w.control.ready("flush", FlushCacheReqInput()))).done()
    update = await begin(w.control.ready("live", live()))
    assert update.done() is is_open
    w.lose(1)
    await asyncio.wait([preparing, update])


def test_recovery_update_that_cannot_be_loaded_changes_nothing() -> None:
    async def script(w: World) -> None:
        w.changes.record(live())
        call = await begin(w.control.update_weights_from_disk(disk()))
        preparing = await begin(w.control.prepare(w.channel(0, 3, up_to_date=False)))
        w.answer(0, done(False, "no such file"))
        assert "no such file" in str(await preparing)
        (answer,) = await call
        assert not answer.success and "no such file" in answer.message and w.changes.not_replayable is not None

    play(script)


def test_recovery_update_that_times_out_changes_nothing() -> None:
    async def script(w: World) -> None:
        w.changes.record(live())
        (answer,) = await w.control.update_weights_from_disk(disk())
        assert not answer.success and w.changes.not_replayable is not None

    play(script, timeout=0.05)


def test_starting_group_gets_corpora_but_serves_without_them() -> None:
    async def script(w: World) -> None:
        add = w.control.communicator("corpus", AddExternalCorpusReqOutput)
        good, bad, late = (AddExternalCorpusReqInput(corpus_id=name, token_chunks=[[1, 2]]) for name in "abc")
        w.channel(0)
        for corpus in (good, bad):
            task = await begin(add(corpus))
            w.answer(0, AddExternalCorpusReqOutput(success=corpus is good))
            await task
        task = await begin(w.control.prepare(w.channel(1, up_to_date=False)))
        assert w.sent[2:] == [(1, good)], "and not what no group could take"
        adding = await begin(add(late))
        w.answer(0, AddExternalCorpusReqOutput(success=True))
        await adding
        w.answer(1, AddExternalCorpusReqOutput(success=False, message="no room"))
        await asyncio.sleep(0.01)
        assert w.sent[4:] == [(1, late)] and not task.done()
        w.answer(1, AddExternalCorpusReqOutput(success=True))
        assert await task is None and not w.killed

    play(script)


def test_a_corpus_that_is_sent_again_after_a_crash_is_recorded() -> None:
    async def script(w: World) -> None:
        w.channel(0), w.channel(1)
        corpus = AddExternalCorpusReqInput(corpus_id="a", token_chunks=[[1, 2]])
        call = await begin(w.control.communicator("corpus", AddExternalCorpusReqOutput)(corpus))
        w.lose(0, is_killed=True)
        await steps()
        w.answer(1, AddExternalCorpusReqOutput(success=True))
        await call
        assert w.changes.corpora.next_missing(()) is corpus

    play(script)


def test_starting_group_gets_the_settings_that_the_others_applied() -> None:
    """With another acceptance threshold for speculative decoding, the group would generate other outputs."""

    async def script(w: World) -> None:
        settings = w.control.communicator("settings", SetInternalStateReqOutput)
        w.channel(0), w.channel(1)
        for name, taken in (("speculative_accept_threshold_acc", True), ("nonsense", False)):
            task = await begin(settings(SetInternalStateReq(server_args={name: 0.5})))
            for group in (0, 1)[: 1 + taken]:
                w.answer(group, SetInternalStateReqOutput(updated=taken))
                await steps()
            assert {answer.updated for answer in await task} == {taken}
        w.lose(1)
        task = await begin(w.control.prepare(w.channel(1, 2, up_to_date=False)))
        assert w.sent[-1][1].server_args == {"speculative_accept_threshold_acc": 0.5}
        w.answer(1, SetInternalStateReqOutput(updated=True))
        assert await task is None and not w.killed

    play(script)


def test_memory_is_not_released_while_requests_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control_guards, "RELEASE_IDLE_TIMEOUT_S", 0.05)

    async def script(w: World) -> None:
        release = w.control.communicator("release", ReleaseMemoryOccupationReqOutput)
        w.channel(0), w.channel(1)
        w.dispatcher.in_flight["a"] = SimpleNamespace(ended=False)
        with pytest.raises(HTTPException, match="release: requests still run; nothing was changed") as refused:
            await release(ReleaseMemoryOccupationReqInput())
        assert refused.value.status_code == 400 and not w.sent and not w.changes.replay()
        w.dispatcher.in_flight["a"].ended = True
        task = await begin(release(ReleaseMemoryOccupationReqInput()))
        for group in (0, 1):
            w.answer(group, ReleaseMemoryOccupationReqOutput(success=True, message=""))
        await task
        assert not w.killed

    play(script)


def test_weights_are_not_updated_where_the_cache_cannot_be_flushed(monkeypatch: pytest.MonkeyPatch) -> None:
    """For example while generation is paused in place. A group would crash, or continue with KV of the old weights."""
    monkeypatch.setattr(control_guards, "RELEASE_IDLE_TIMEOUT_S", 0)

    async def script(w: World) -> None:
        w.idle = False
        w.channel(0), w.channel(1)
        w.changes.record(PauseGenerationReqInput(mode="in_place"))
        for flush_cache in (True, False):
            update = UpdateWeightFromDiskReqInput(model_path="/w", flush_cache=flush_cache)
            call = await begin(w.control.update_weights_from_disk(update))
            if flush_cache:
                assert all(isinstance(message, FlushCacheReqInput) for _, message in w.sent)
                w.answer(0, FlushCacheReqOutput(success=True))
                w.answer(1, FlushCacheReqOutput(success=False))
                with pytest.raises(HTTPException, match="paused in place"):
                    await call
                assert w.journal.weights == "0"
            else:
                assert w.sent[-1][1] is update
                call.cancel()

    play(script)


def test_update_during_a_pause_waits_for_kv_transfers() -> None:
    async def script(w: World) -> None:
        w.idle = False
        w.channel(0)
        w.changes.record(PauseGenerationReqInput(mode="retract"))
        call = await begin(w.control.update_weights_from_disk(update := disk()))
        for flushed in (False, True):
            assert isinstance(w.sent[-1][1], FlushCacheReqInput)
            w.answer(0, FlushCacheReqOutput(success=flushed))
            await asyncio.sleep(2 * control_guards.IDLE_POLL_INTERVAL_S)
        assert w.sent[-1][1] is update
        call.cancel()

    play(script)


def test_open_update_is_rolled_back_when_its_last_group_is_lost() -> None:
    """Groups then start with the previous weights, without waiting for another update."""

    async def script(w: World) -> None:
        w.control.communicator("begin", BeginWeightUpdateReqOutput)
        w.changes.record(earlier := disk())
        weights = w.changes.content
        w.channel(0), w.channel(1)
        w.control.broadcast(BeginWeightUpdateReqInput())
        w.control.broadcast(live())
        w.lose(0)
        assert w.changes.update_open
        w.lose(1)
        assert not w.changes.update_open and w.journal.weights == weights == w.changes.content
        preparing = await begin(w.control.prepare(w.channel(0, 2, up_to_date=False)))
        assert w.sent[-1] == (0, earlier)
        w.answer(0, done())
        assert await preparing is None

    play(script)


def test_finished_update_requests_are_freed() -> None:
    async def script(w: World) -> None:
        w.channel(0), w.channel(1)
        for _ in range(5):
            call = await begin(w.live(live()))
            for group in (0, 1):
                w.answer(group, UpdateWeightsFromDistributedReqOutput(success=True, message=""))
            await call
            w.sent.clear()
            del call
        await steps()
        assert not [one for one in gc.get_objects() if isinstance(one, UpdateWeightsFromDistributedReqInput)]
        assert "only the running groups" in str(w.changes.not_replayable)

    gc.collect()
    play(script)


def test_a_flush_reaches_the_kv_of_groups_that_do_not_serve() -> None:
    """This includes a group that is lost before it has confirmed the flush."""

    async def script(w: World) -> None:
        flush = w.flush
        w.idle = False
        w.channel(0), w.channel(1), w.channel(2, up_to_date=False)
        task = await begin(flush(FlushCacheReqInput()))
        assert w.flushed == [{0, 1}] and len(w.sent) == 2
        w.answer(0, FlushCacheReqOutput(success=True))
        w.lose(1)
        assert w.flushed == [{0, 1}, {0}] and (await task)[0].success
        w.lose(0)
        assert len(w.flushed) == 2, "it has followed"

    play(script)


def test_no_kv_is_replicated_until_all_groups_have_flushed() -> None:
    async def script(w: World) -> None:
        flush = w.flush
        w.idle = False
        w.channel(0), w.channel(1)
        for answer in (FlushCacheReqOutput(success=True), FlushCacheReqOutput(success=False, message="busy"), None):
            task = await begin(flush(FlushCacheReqInput(timeout_s=30)))
            w.answer(0, FlushCacheReqOutput(success=True))
            await asyncio.sleep(0.01)
            assert w.flushing and not task.done()
            w.lose(1) if answer is None else w.answer(1, answer)
            await task
            assert not w.flushing

    play(script)


def test_group_gets_no_new_weights_while_the_log_cannot_be_saved(monkeypatch: pytest.MonkeyPatch) -> None:
    """The next frontend would not know which weights the group has."""

    def full(request: Any, channel: Any) -> None:
        raise OSError("No space left on device")

    async def script(w: World) -> None:
        w.changes.begin_rolling(disk())
        w.control.rolling = SimpleNamespace(old="0", starts_with_old=lambda: False)
        monkeypatch.setattr(w.changes, "sent_to", full)
        assert "No space" in str(await w.control.take_new_weights(w.channel(0))) and not w.sent

    play(script)


def test_a_call_on_a_full_disk_fails_with_its_cause_and_changes_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    def full() -> None:
        raise OSError("No space left on device")

    async def script(w: World) -> None:
        for group in (0, 1):
            w.channel(group).lifecycle.has_all_updates = True
        monkeypatch.setattr(w.changes, "_save", full)
        with pytest.raises(HTTPException, match=r"507: .*No space"):
            await w.lora(load())
        assert not w.sent and all(channel.lifecycle.has_all_updates for channel in w.channels.values())

    play(script)


def test_request_that_changes_no_output_goes_to_the_groups_that_accept_it() -> None:
    async def script(w: World) -> None:
        w.channel(0).refusal = lambda request: "only from the first frontend"
        w.channel(1)
        w.control.send_without_reply(FreezeGCReq())
        assert [group for group, _ in w.sent] == [1]

    play(script)


def test_unsendable_request_changes_nothing() -> None:
    async def script(w: World) -> None:
        w.channel(0)
        deep: Any = 1
        for _ in range(5000):
            deep = {"a": deep}
        with pytest.raises(HTTPException, match="400"):
            await w.lora(LoadLoRAAdapterReqInput(lora_name="a", lora_path="/p", pinned=deep))
        assert not w.sent and w.changes.replay() == []

    play(script)


# ---- process groups of a trainer


def init(world_size: int, rank_offset: int = 1) -> Any:
    return InitWeightsUpdateGroupReqInput(
        master_address="h", master_port=1, rank_offset=rank_offset, world_size=world_size, group_name="t"
    )


def trainer_update() -> Any:
    return UpdateWeightsFromDistributedReqInput(names=[], dtypes=[], shapes=[], group_name="t")


def test_world_size_too_small_for_all_groups_is_refused() -> None:
    async def script(w: World) -> None:
        w.channel(0), w.channel(1)
        with pytest.raises(HTTPException, match="world_size must be at least 5, got 3") as refused:
            await w.init(init(3))
        assert refused.value.status_code == 400 and not w.sent

    play(script)


def test_distributed_update_with_a_missing_rank_is_refused_instead_of_hanging() -> None:
    async def script(w: World) -> None:
        w.channel(0), w.channel(1)
        w.control.broadcast(init(5))
        w.control.broadcast(trainer_update())
        w.lose(1)
        w.channel(1, 2)
        with pytest.raises(HTTPException, match="create it again") as refused:
            w.control.broadcast(trainer_update())
        assert refused.value.status_code == 400
        w.control.broadcast(DestroyWeightsUpdateGroupReqInput(group_name="t"))
        w.control.broadcast(init(5))
        w.control.broadcast(trainer_update())

    play(script)


def test_init_weights_update_group_waits_for_lost_groups_and_gives_each_a_rank_offset() -> None:
    """Otherwise the trainer would wait for the ranks of a lost group."""

    async def script(w: World) -> None:
        w.channel(0)
        w.known = [0, 1]
        call = await begin(w.init(init(5)))
        assert not w.sent
        w.channel(1, 2)
        while not w.sent:
            await asyncio.sleep(0.01)
        assert sorted((group, message.rank_offset) for group, message in w.sent) == [(0, 1), (1, 3)]
        for group in (0, 1):
            w.answer(group, InitWeightsUpdateGroupReqOutput(success=True, message=""))
        await call

    play(script)


def test_each_group_gets_the_serialized_tensors_of_its_own_ranks() -> None:
    async def script(w: World) -> None:
        w.known = [0, 1, 2]
        w.channel(0), w.channel(2)

        def sent(parts: list[bytes]) -> list[tuple[int, list[bytes]]]:
            w.sent.clear()
            w.control.broadcast(UpdateWeightsFromTensorReqInput(serialized_named_tensors=parts))
            return [(group, message.serialized_named_tensors) for group, message in w.sent]

        assert sent([b"a", b"b"]) == [(0, [b"a", b"b"]), (2, [b"a", b"b"])]
        assert sent([b"a", b"b", b"c", b"d", b"e", b"f"]) == [(0, [b"a", b"b"]), (2, [b"e", b"f"])]
        with pytest.raises(HTTPException, match="must have 2 or 6 parts, got 3"):
            sent([b"a", b"b", b"c"])

    play(script)


class Rolling:
    """A rolling update, as `ControlRequests` sees it."""

    old = "0"

    def __init__(self, needed: bool) -> None:
        self.needed = needed

    def starts_with_old(self) -> bool:
        return self.needed


def rolling(w: World, needed: bool = False) -> Any:
    update = disk("/new")
    w.changes.begin_rolling(update)
    w.control.rolling = Rolling(needed)
    return update


def test_group_must_be_idle_before_it_gets_new_weights() -> None:
    async def script(w: World) -> None:
        adapter = load()
        w.changes.record(adapter)
        update = rolling(w)
        w.idle = False
        taken = w.channel(0, up_to_date=False)
        taking = await begin(w.control.take_new_weights(taken))
        assert [type(message) for _, message in w.sent] == [FlushCacheReqInput] and w.sent[0][1].timeout_s
        w.answer(0, FlushCacheReqOutput(success=True))
        await asyncio.sleep(0.01)
        assert [message for _, message in w.sent[1:]] == [update], "it has the adapter"
        w.answer(0, done())
        assert await taking is None and taken.lifecycle.weights == w.changes.content
        assert taken.lifecycle.has_all_updates

        busy = await begin(w.control.take_new_weights(w.channel(1, up_to_date=False)))
        w.answer(1, FlushCacheReqOutput(success=False, message="Timed out"))
        assert await busy == "its requests do not finish: Timed out"

    play(script)


def test_group_starting_during_a_rolling_update_gets_the_needed_weights() -> None:
    async def script(w: World) -> None:
        update = rolling(w, needed=True)
        old = w.channel(0, up_to_date=False)
        assert (
            await w.control.prepare(old) is None and old.lifecycle.weights == "0" and not old.lifecycle.has_all_updates
        )
        w.control.rolling.needed = False
        new = w.channel(1, up_to_date=False)
        preparing = await begin(w.control.prepare(new))
        assert w.sent == [(1, update)]
        w.answer(1, done())
        assert await preparing is None and new.lifecycle.weights == w.changes.content

    play(script)


def test_updates_are_refused_during_a_rolling_update() -> None:
    async def script(w: World) -> None:
        w.channel(0), w.channel(1)
        rolling(w)
        for call in (w.lora(load()), w.disk(disk("/other"))):
            with pytest.raises(HTTPException, match="rolling weight update is in progress") as refused:
                await call
            assert refused.value.status_code == 409
        assert not w.sent

    play(script)


def test_rolled_back_update_leaves_the_groups_unchanged() -> None:
    async def script(w: World) -> None:
        w.channel(0).lifecycle.weights = w.channel(1).lifecycle.weights = "0"
        update = rolling(w)
        w.control.roll_back(update)
        assert w.changes.content == w.journal.weights == "0" and not w.killed
        assert all(channel.lifecycle.has_all_updates for channel in w.channels.values())

    play(script)


def test_pending_replies_of_a_group_are_tracked() -> None:
    async def script(w: World) -> None:
        w.channel(0), w.channel(1)
        call = await begin(w.lora(load()))
        assert w.control.awaits((0, 1)) and not w.control.awaits((1, 1)), "the other one is asked when the first did it"
        w.answer(0, LoRAUpdateOutput(success=True))
        await asyncio.sleep(0.01)
        assert not w.control.awaits((0, 1)) and w.control.awaits((1, 1))
        await call
        assert w.killed == [(1, 1)]
        assert w.control.awaits((1, 1)), "its answer may still come"
        w.lose(1)
        assert not w.control.awaits((1, 1))

    play(script, timeout=0.2)


def test_least_busy_group_goes_first_and_only_collective_requests_go_to_all_at_once() -> None:
    async def script(w: World) -> None:
        w.channel(0), w.channel(1), w.channel(2)
        w.router.groups = {group: SimpleNamespace(requests=running) for group, running in ((0, 5), (1, 1), (2, 3))}
        call = await begin(w.lora(load()))
        assert [group for group, _ in w.sent] == [1]
        w.answer(1, LoRAUpdateOutput(success=True))
        await asyncio.sleep(0.01)
        assert sorted(group for group, _ in w.sent) == [0, 1, 2] and len(w.changes.adapters) == 1
        w.answer(0, LoRAUpdateOutput(success=True)), w.answer(2, LoRAUpdateOutput(success=True))
        assert len(await call) == 3
        await begin(w.live(live()))
        assert len(w.sent) == 6

    play(script)


def test_a_request_that_raises_in_a_scheduler_is_refused_with_the_cause() -> None:
    async def script(w: World) -> None:
        w.channel(0), w.channel(1)
        call = await begin(w.lora(load()))
        w.answer(0, RefusedReqOutput(request="ProfileReq", message="of another request"))
        assert not call.done()
        w.answer(0, RefusedReqOutput(request="LoadLoRAAdapterReqInput", message="KeyError: 'r'"))
        with pytest.raises(HTTPException, match="lora: KeyError: 'r'"):
            await call
        assert len(w.sent) == 1 and w.changes.replay() == [] and not w.killed

    play(script)


async def two_groups(file: Path) -> World:
    w = World(file=file)
    for group in (0, 1):
        assert await w.control.prepare(w.channel(group, up_to_date=False)) is None
        w.channels[group].lifecycle.join()
    return w


async def test_after_a_frontend_crash_an_unconfirmed_update_from_disk_is_not_made(tmp_path: Path) -> None:
    w = await two_groups(tmp_path / "log")
    await begin(w.disk(UpdateWeightFromDiskReqInput(model_path="/w", weight_version="new")))
    after = World(file=tmp_path / "log")
    assert after.changes.label == "default" and after.changes.is_empty
    assert "are not known" in str(await after.control.prepare(after.channel(0, up_to_date=False)))
    assert after.changes.has_all(1, 1), "it was not sent the update, and may have the only copy of its weights"
    assert await after.control.prepare(after.channel(0, 2, up_to_date=False)) is None and not after.sent


async def test_after_a_frontend_crash_only_groups_that_have_confirmed_an_update_count_as_updated(tmp_path: Path):
    w = await two_groups(tmp_path / "log")
    await begin(w.disk(UpdateWeightFromDiskReqInput(model_path="/w", weight_version="new")))
    for group in (0, 1):
        w.answer(group, done())
        await steps()
        after = World(file=tmp_path / "log")
        assert after.changes.label == "new" and after.changes.has_all(group, 1)
        assert after.changes.has_all(1, 1) is (group == 1)
        assert not after.changes.is_doubtful(after.channel(group))


async def test_after_a_frontend_crash_an_unconfirmed_adapter_is_unloaded(tmp_path: Path) -> None:
    w = await two_groups(tmp_path / "log")
    await begin(w.lora(load()))
    after = World(file=tmp_path / "log")
    preparing = [await begin(after.control.prepare(after.channel(group, up_to_date=False))) for group in (0, 1)]
    sent = [(group, type(message)) for group, message in after.sent]
    assert sent == [(0, UnloadLoRAAdapterReqInput), (1, ContinueGenerationReqInput)]
    after.answer(0, LoRAUpdateOutput(success=False, error_message="it is not loaded"))
    assert await asyncio.gather(*preparing) == [None, None] and not after.changes.adapters


async def test_after_a_frontend_crash_weights_in_memory_serve_but_not_under_an_unconfirmed_label(tmp_path: Path):
    w = await two_groups(tmp_path / "log")
    await begin(w.live(UpdateWeightsFromDistributedReqInput(names=[], dtypes=[], shapes=[], weight_version="2")))
    after = World(file=tmp_path / "log")
    preparing = await begin(after.control.prepare(after.channel(0, up_to_date=False)))
    assert after.sent[0][1].new_version == after.changes.label == "2+unconfirmed"
    after.answer(0, UpdateWeightVersionReqOutput())
    assert await preparing is None


@pytest.mark.parametrize("was_paused", [False, True])
async def test_a_group_that_connects_to_a_new_frontend_after_a_pause_or_its_end_keeps_its_weights(was_paused, tmp_path):
    pause, resume = PauseGenerationReqInput(mode="retract"), ContinueGenerationReqInput(torch_empty_cache=False)
    w = await two_groups(tmp_path / "log")
    call = await begin(w.live(UpdateWeightsFromDistributedReqInput(names=[], dtypes=[], shapes=[])))
    for group in (0, 1):
        w.answer(group, UpdateWeightsFromDistributedReqOutput(success=True, message=""))
    await call
    w.control.broadcast(pause if was_paused else resume)
    after = World(file=tmp_path / "log")
    after.control.broadcast(missed := resume if was_paused else pause)
    channel = after.channel(0, up_to_date=False)
    assert await asyncio.wait_for(after.control.prepare(channel), 5) is None
    assert channel.lifecycle.weights == w.changes.content and after.sent == [(0, missed)]


async def test_a_group_that_connects_after_a_rollback_does_not_serve_its_half_of_the_update(tmp_path: Path) -> None:
    w = await two_groups(tmp_path / "log")
    w.changes.record(BeginWeightUpdateReqInput())
    after = World(file=tmp_path / "log")
    assert await after.control.prepare(after.channel(0, 2, up_to_date=False)) is not None
    after.lose(0)
    assert after.changes.is_rolled_back
    assert "are not known" in str(await after.control.prepare(after.channel(1, up_to_date=False)))


async def test_an_update_is_rolled_back_when_its_last_group_is_lost_while_it_ends() -> None:
    w = World()
    w.channel(0)
    w.changes.record(BeginWeightUpdateReqInput())
    ending = await begin(w.control.communicator("end", EndWeightUpdateReqOutput)(EndWeightUpdateReqInput()))
    w.lose(0)
    with pytest.raises(HTTPException, match="was rolled back"):
        await ending
    assert w.changes.is_rolled_back and w.changes.is_empty


@pytest.mark.parametrize("refuses", [False, True])
def test_group_has_replied_once_all_its_dp_ranks_have(refuses: bool) -> None:
    """With data-parallel attention, each DP rank replies. The group has failed if one rank has."""
    failed = LoRAUpdateOutput(success=False, error_message="no room")
    if refuses:
        failed = RefusedReqOutput(request="object", message="no room")

    async def script(world: World) -> None:
        world.channel(0)
        world.channel(1)
        task = await begin(world.lora(object()))
        world.answer(0, LoRAUpdateOutput(success=True))
        await asyncio.sleep(0.05)
        assert [group for group, _ in world.sent] == [0], "the second group is asked when the first has done it"
        world.answer(0, LoRAUpdateOutput(success=True))
        await asyncio.sleep(0.05)
        world.answer(1, LoRAUpdateOutput(success=True))
        world.answer(1, failed)
        if refuses:
            with pytest.raises(HTTPException, match="no room"):
                await task
        else:
            assert [answer.success for answer in await task] == [False, True]

    play(script, parts=2)


async def applied(w: World, request: Any, digest: str | None = "digest") -> Any:
    """Let group 0, the only serving group, carry out an adapter request. Returns the caller's reply."""
    call = await begin(w.lora(request))
    w.answer(0, LoRAUpdateOutput(rid=digest, success=True))
    return (await call)[0]


async def test_every_later_load_of_an_adapter_has_the_digest_of_the_first() -> None:
    w = World()
    w.channel(0), w.channel(1)
    call = await begin(w.lora(LoadLoRAAdapterReqInput(rid="the client's", lora_name="a", lora_path="/p")))
    for group, expected in enumerate((None, "digest")):
        assert w.sent[-1][0] == group and w.sent[-1][1].rid == expected
        w.answer(group, LoRAUpdateOutput(rid="digest", success=True))
        await steps()
    assert [reply.rid for reply in await call] == [None, None]
    starting = await begin(w.control.prepare(w.channel(2, up_to_date=False)))
    assert w.sent[-1][1].rid == "digest"
    w.answer(2, LoRAUpdateOutput(rid="another digest", success=True))
    assert "differ between worker groups" in await starting


async def test_a_group_serves_without_an_adapter_that_it_cannot_restore(caplog: pytest.LogCaptureFixture) -> None:
    w = World()
    w.channel(0)
    await applied(w, load("gone")), await applied(w, load("kept"))
    starting = await begin(w.control.prepare(w.channel(1, up_to_date=False)))
    w.answer(1, LoRAUpdateOutput(rid=MISSING, success=False, error_message="no such directory"))
    await steps()
    w.answer(1, LoRAUpdateOutput(rid="digest", success=True))
    assert await starting is None and "without the LoRA adapter gone: no such directory" in caplog.text


async def test_an_adapter_from_tensors_is_replayed_without_its_tensors() -> None:
    w = World()
    w.channel(0)
    request = LoadLoRAAdapterFromTensorsReqInput(lora_name="t", config_dict={}, serialized_named_tensors=[b"handle"])
    request.lora_id = "id"
    await applied(w, request, FROM_TENSORS)
    assert w.changes.replay()[0].serialized_named_tensors == []
    starting = await begin(w.control.prepare(w.channel(1, up_to_date=False)))
    assert isinstance(w.sent[-1][1], LoadLoRAAdapterReqInput) and w.sent[-1][1].lora_id == "id"
    w.answer(1, LoRAUpdateOutput(rid=FROM_TENSORS, success=True))
    assert await starting is None


async def test_a_starting_group_catches_up_with_a_trainer_that_replaces_hundreds_of_adapters() -> None:
    w = World()
    w.channel(0)
    for number in range(200):
        await applied(w, load(str(number)))
    starting = await begin(w.control.prepare(w.channel(1, up_to_date=False)))
    await applied(w, UnloadLoRAAdapterReqInput(lora_name="0"), None)
    while not starting.done():
        w.answer(1, LoRAUpdateOutput(success=True))
        await steps()
    replayed = [(type(message), message.lora_name) for group, message in w.sent if group == 1]
    assert await starting is None and len(replayed) == 201 and replayed[1] == (UnloadLoRAAdapterReqInput, "0")


async def after_reset(w: World, weights: str = "", **kept: Any) -> asyncio.Task[Any]:
    """Group 1 returns from a reset with these weights and `KeptChanges`."""
    w.sent.clear()
    w.control.kept_changes = {1: KeptChanges(**kept)}
    w.channel(1, epoch=2, up_to_date=False).lifecycle.weights = weights
    return await begin(w.control.prepare(w.channels[1]))


async def test_a_reset_group_gets_only_the_adapter_changes_that_it_has_missed() -> None:
    w = World()
    w.channel(0)
    for name in ("kept", "new"):
        await applied(w, LoadLoRAAdapterReqInput(lora_name=name, lora_path="/p", lora_id=f"id of {name}"))
    starting = await after_reset(w, adapters={"id of kept": "kept", "id of old": "old"})
    for _ in range(2):
        w.answer(1, LoRAUpdateOutput(rid="digest", success=True))
        await steps()
    assert await starting is None
    expected = [(UnloadLoRAAdapterReqInput, "id of old"), (LoadLoRAAdapterReqInput, "id of new")]
    assert [(type(message), message.lora_id) for _, message in w.sent] == expected


async def test_a_reset_group_keeps_an_adapter_of_the_flags_that_was_loaded_again_with_its_id() -> None:
    w = World()
    w.channel(0)
    w.changes._start_adapters = frozenset({"a"})
    await applied(w, UnloadLoRAAdapterReqInput(lora_name="a", lora_id="id"))
    await applied(w, LoadLoRAAdapterReqInput(lora_name="a", lora_path="/p", lora_id="id"))
    starting = await after_reset(w, adapters={"id": "a"})
    assert not w.sent and await starting is None


@pytest.mark.parametrize("weights", ["of an earlier update", UNNAMED])
async def test_a_reset_group_with_other_weights_loads_the_current_ones_or_is_restarted(weights: str) -> None:
    w = World()
    assert await (await after_reset(w, weights)) is not None, "no update would overwrite them"
    w.changes.record(update := disk())
    starting = await after_reset(w, weights)
    w.answer(1, done())
    assert await starting is None and w.sent == [(1, update)]


@pytest.mark.parametrize("kept", [{"has_version": True}, {"unloaded": ["id"]}])
async def test_a_reset_group_is_restarted_if_it_has_kept_a_change_that_was_rolled_back(kept: dict[str, Any]) -> None:
    assert "rolled back" in await (await after_reset(World(), **kept))


async def test_a_reset_group_leaves_a_process_group_that_was_made_anew_without_it() -> None:
    w = World()
    join = InitWeightsUpdateGroupReqInput(master_address="", master_port=1, rank_offset=1, world_size=5, group_name="a")
    w.control.update_groups.messages(join, [(0, 1), (1, 1)])
    assert await (await after_reset(w, process_groups=["a"])) is None and not w.sent
    w.control.update_groups.messages(join, [(0, 1)])
    starting = await after_reset(w, process_groups=["a"])
    assert w.sent == [(1, DestroyWeightsUpdateGroupReqInput(group_name="a"))]
    starting.cancel()


# ---- files that were replaced


@pytest.fixture
def checkpoint(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    async def at_once(function: Callable[..., Any], *arguments: Any) -> Any:
        return function(*arguments)

    monkeypatch.setattr(asyncio, "to_thread", at_once)  # virtual time does not wait for a thread
    (tmp_path / "model.safetensors").touch()
    (tmp_path / "tokenizer.json").write_text("the first")
    return tmp_path


def loaded(fingerprint: str) -> Any:
    return UpdateWeightFromDiskReqOutput(rid=fingerprint, success=True, message="", num_paused_requests=0)


async def with_version_1(checkpoint: Path) -> World:
    """Group 0 serves the weights with the fingerprint "right"."""
    w = World()
    w.channel(0)
    update = UpdateWeightFromDiskReqInput(model_path=str(checkpoint), weight_version="1")
    w.changes.expect(update, model_files.files_digest(str(checkpoint)))
    call = await begin(w.disk(update))
    w.answer(0, loaded("right"))
    await call
    await steps()
    return w


async def returning(w: World, reply: Any, epoch: int = 1) -> asyncio.Task[Any]:
    """Group 1 starts, and gives this reply to the replayed update."""
    preparing = await begin(w.control.prepare(w.channel(1, epoch, up_to_date=False)))
    w.answer(1, reply)
    await steps()
    return preparing


async def copy_from_group_0(w: World, success: bool = True) -> None:
    w.answer(0, ServeWeightsReqOutput(ticket=w.sent[-1][1].ticket, success=True))
    await steps()
    group, fetch = w.sent[-1]
    assert group == 1 and isinstance(fetch, FetchWeightsReq) and fetch.weights_id == "right"
    w.answer(1, FetchWeightsReqOutput(ticket=fetch.ticket, success=success, message="the digests differ"))
    await steps()


async def test_a_group_that_finds_other_weights_copies_the_right_ones_whatever_the_tokenizer(checkpoint: Path) -> None:
    w = await with_version_1(checkpoint)
    (checkpoint / "tokenizer.json").write_text("another")
    preparing = await returning(w, loaded("other"))
    await copy_from_group_0(w)
    assert await preparing is None and w.channels[1].lifecycle.identity == w.channels[0].lifecycle.identity


async def test_a_group_that_cannot_load_the_files_copies_the_weights_and_gets_their_label(checkpoint: Path) -> None:
    w = await with_version_1(checkpoint)
    preparing = await returning(w, done(False, "the file is half written"))
    await copy_from_group_0(w)
    assert w.sent[-1][1].new_version == "1"
    w.answer(1, UpdateWeightVersionReqOutput())
    assert await preparing is None


async def test_a_group_never_serves_half_a_copy_and_then_serves_under_a_new_label(checkpoint: Path) -> None:
    w = await with_version_1(checkpoint)
    preparing = await returning(w, loaded("other"))
    await copy_from_group_0(w, success=False)
    assert "the digests differ" in await preparing
    w.lose(1)
    assert await (await returning(w, loaded("other"), epoch=2)) is None
    assert [channel.lifecycle.identity.label for channel in w.channels.values()] == ["", "1+replaced-other"]


async def test_without_a_peer_other_weights_with_another_tokenizer_stay_out(checkpoint: Path) -> None:
    w = await with_version_1(checkpoint)
    w.lose(0)
    (checkpoint / "tokenizer.json").write_text("another")
    assert await (await returning(w, loaded("right"))) is None, "the weights fit the tokenizer of the launch"
    w.lose(1)
    assert "another tokenizer" in await (await returning(w, loaded("other"), epoch=2))
    assert w.control.weights_are_lost(), "so that an update from disk is accepted"


@pytest.mark.parametrize(("has_peer", "label"), [(False, ""), (True, "2+replaced-other")])
async def test_an_update_in_memory_ends_a_new_label_unless_a_peer_has_the_right_weights(
    checkpoint: Path, has_peer: bool, label: str
) -> None:
    w = await with_version_1(checkpoint)
    preparing = await returning(w, loaded("other"))
    w.answer(0, ServeWeightsReqOutput(ticket=w.sent[-1][1].ticket, success=False, message="they cannot be copied"))
    assert await preparing is None
    w.channels[1].lifecycle.join()
    if not has_peer:
        w.lose(0)
    call = await begin(w.live(UpdateWeightsFromDistributedReqInput(names=[], dtypes=[], shapes=[], weight_version="2")))
    for group in w.channels:
        w.answer(group, UpdateWeightsFromDistributedReqOutput(success=True, message=""))
    await call
    assert w.channels[1].lifecycle.identity.label == label


async def test_a_rolling_update_copies_its_weights_once_their_files_are_overwritten(checkpoint: Path) -> None:
    w = World()
    rolling(w)
    for group, fingerprint in enumerate(("right", "other")):
        taking = await begin(w.control.take_new_weights(w.channel(group, up_to_date=False)))
        w.answer(group, loaded(fingerprint))
        await steps()
        if group == 1:
            await copy_from_group_0(w)
        assert await taking is None and w.channels[group].lifecycle.identity.fingerprint == "right"
        w.channels[group].lifecycle.join()
