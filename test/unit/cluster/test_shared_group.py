"""Frontends and the gateway of one group over loopback, with a group that the test scripts."""

from __future__ import annotations

import asyncio
import contextlib
import socket
from array import array
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import partial
from typing import Any

import msgspec
import pytest
import zmq

from kevlar_testing.fakes.cluster_world import SAME
from kevlar_testing.fakes.frontend_fakes import AbortReq, plan, str_batch, tokenized
from sglang_kevlar.cluster import lookup, query, source
from sglang_kevlar.cluster.channel import SessionChannel
from sglang_kevlar.cluster.gateway import shared_group
from sglang_kevlar.cluster.gateway.shared_group import SharedGroup
from sglang_kevlar.cluster.join import JoinRefusedError, ask
from sglang_kevlar.cluster.protocol import AskMessage, AskWeightsMessage, GroupState, decode, to_group
from sglang_kevlar.cluster.source import GroupSessions
from sglang_kevlar.config.configuration import Flags
from sglang_kevlar.config.plan import JoinArgs, KevlarArgs, LaunchPlan, Paths
from sglang_kevlar.core.group_messages import KillGroupMessage
from sglang_kevlar.core.group_source import CannotSendError
from sglang_kevlar.core.membership import GroupChanged, GroupLost, GroupReady, GroupSuspect
from sglang_kevlar.core.queue_report import RankReport
from sglang_kevlar.core.weights_name import PRELOADED
from sglang_kevlar.kv.messages import CopiedKvOutput, CopyKvEarlyReq, ShadowPlanReq, TransferKvReq
from sglang_kevlar.pod_protocol.corruption_report import CorruptionReport
from sglang_kevlar.worker.messages import QueueReportOutput, ReportCorruptionReq, StartedReqOutput

# isort: split
from sglang.srt.managers.io_struct import (
    FlushCacheReqInput,
    FlushCacheReqOutput,
    GetInternalStateReq,
    GetInternalStateReqOutput,
    UpdateWeightFromDiskReqInput,
)

from kevlar_testing.event_loops import run_with_io
from kevlar_testing.ports import free_port

pytestmark = pytest.mark.gate

LENGTH = {"type": "length", "length": 1}


class FakeLocalGroup:
    """cluster.local_group.LocalGroup without a group."""

    def __init__(self, plan: LaunchPlan, paths: Paths, on_message: Any, on_change: Any) -> None:
        self.say, self._on_change = on_message, on_change
        self.received: list[Any] = []
        self.killed: list[tuple[int, str, bool]] = []
        self.kv_source = "h:1"
        self.more_info: dict[str, str] = {}
        self.phase, self.epoch, self.kind = "starting", 0, None

    def start(self) -> None: ...

    def close(self) -> None: ...

    def flush(self) -> None: ...

    @property
    def serving_epoch(self) -> int | None:
        return self.epoch if self.phase == "ready" else None

    def state(self) -> GroupState:
        init_info: Any = {"max_total_num_tokens": 9, **self.more_info} if self.phase == "ready" else None
        cause = "rank0 exited" if self.phase == "down" else ""
        return GroupState(epoch=self.epoch, phase=self.phase, init_info=init_info, kind=self.kind, cause=cause)

    def become(self, phase: str, epoch: int, kind: Any = None) -> None:
        self.phase, self.epoch, self.kind = phase, epoch, kind
        self._on_change()

    def send(self, message: Any) -> None:
        self.received.append(message)

    def kill(self, epoch: int, cause: str, planned: bool = False) -> None:
        self.killed.append((epoch, cause, planned))


class Frontend:
    """The sessions of a frontend, and an actor that opens a channel to each ready group."""

    def __init__(self, address: str, launch: str, **differences: Any) -> None:
        args = KevlarArgs(worker_groups=0, listen=address, lease=5.0)
        common = msgspec.structs.replace(SAME, **differences)
        self.plan = msgspec.structs.replace(
            plan(args), launch_id=launch, configuration=common, argv=["--device", "cpu"]
        )
        self.events: list[Any] = []
        self.channel: SessionChannel | None = None
        self.sessions = GroupSessions(self.plan, self._on_event)

    def _on_event(self, event: Any) -> None:
        self.events.append(event)
        if isinstance(event, GroupReady):
            self.channel = self.sessions.open(event)
        elif isinstance(event, GroupLost) and self.channel is not None:
            self.channel.close()

    def of(self, kind: type) -> list[Any]:
        return [event for event in self.events if isinstance(event, kind)]


class World:
    #: `LaunchPlan.attn_dp_size` of the group
    parts = 1
    configuration = SAME

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        monkeypatch.setattr(shared_group, "LocalGroup", FakeLocalGroup)
        self.addresses = [f"127.0.0.1:{free_port()}" for _ in range(2)]
        self.first, self.second = (Frontend(at, name) for at, name in zip(self.addresses, "AB", strict=True))
        self.shared: SharedGroup

    @property
    def group(self) -> FakeLocalGroup:
        group = self.shared.group
        assert isinstance(group, FakeLocalGroup)
        return group

    @contextlib.asynccontextmanager
    async def running(self) -> AsyncIterator[None]:
        join = JoinArgs(frontends=self.addresses, name="g", host="h")
        launch = msgspec.structs.replace(
            plan(KevlarArgs(worker_groups=1)), join=join, configuration=self.configuration, attn_dp_size=self.parts
        )
        self.shared = SharedGroup(launch, Paths("run"), None, "instance")
        try:
            self.first.sessions.start()
            self.second.sessions.start()
            self.shared.start()
            self.group.become("ready", 1)
            await self.until(lambda: self.first.channel is not None and self.second.channel is not None, "both joined")
            # The second frontend may join before the first, and is then the primary for a moment.
            received = "both are told who may change the group"
            await self.until(lambda: self.may_change(self.first) and not self.may_change(self.second), received)
            yield
        finally:
            self.shared.close("the test ends")
            self.first.sessions.close()
            self.second.sessions.close()

    async def until(self, condition: Callable[[], bool], what: str) -> None:
        for _ in range(1000):
            if condition():
                return
            self.shared.tick()
            await asyncio.sleep(0.01)
        raise AssertionError(what)

    def may_change(self, frontend: Frontend) -> bool:
        assert frontend.channel is not None
        return frontend.channel.refusal(FlushCacheReqInput()) is None

    async def received(self, count: int) -> list[Any]:
        await self.until(lambda: len(self.group.received) >= count, f"{count} messages at the group")
        received, self.group.received = self.group.received, []
        assert len(received) == count
        return received


@pytest.fixture
def play(monkeypatch) -> Callable[[Callable[[World], Coroutine[Any, Any, None]]], None]:
    def run(script: Callable[[World], Coroutine[Any, Any, None]]) -> None:
        async def main() -> None:
            world = World(monkeypatch)
            async with world.running():
                await script(world)

        run_with_io(main())

    return run


async def arrived(frontend: Frontend) -> Any:
    assert frontend.channel is not None
    async with asyncio.timeout(10):
        await frontend.channel.arrival()
    return frontend.channel.take()


def test_the_group_carries_the_primarys_finding_of_corruption_across_its_restart(play) -> None:
    async def script(w: World) -> None:
        report, known = CorruptionReport(keeps_failing=True, difference=8.0), w.second.channel.lifecycle.known
        w.first.channel.send(ReportCorruptionReq(report=report))
        await w.until(lambda: known.corruption == report, "the second frontend learns of the finding")
        w.group.become("ready", 2)
        await w.until(lambda: all(len(each.of(GroupReady)) == 2 for each in (w.first, w.second)), "the restart")
        assert known.corruption == report
        w.first.channel.send(ReportCorruptionReq(report=None))
        await w.until(lambda: known.corruption is None, "the second frontend learns of its end")
        assert not w.group.received

    play(script)


def test_each_frontend_gets_only_the_outputs_of_its_requests(play) -> None:
    async def script(w: World) -> None:
        w.first.channel.send(tokenized("a~1;", [1]))
        w.second.channel.send(tokenized("b~2;", [2]))
        assert sorted(message.rid for message in await w.received(2)) == ["a~1;", "b~2;"]
        w.group.say(1, StartedReqOutput(rid="b~2;", recomputed_tokens=0))
        w.group.say(1, str_batch(("a~1;", [5], "x", None), ("b~2;", [6], "y", LENGTH), ("gone", [7], "z", None)))
        assert (await arrived(w.second)).rid == "b~2;"
        assert (await arrived(w.first)).rids == ["a~1;"] and (await arrived(w.second)).output_strs == ["y"]
        w.group.say(1, AbortReq(rid="a~1;"))
        assert (await arrived(w.first)).rid == "a~1;"
        w.group.say(1, str_batch(("a~1;", [5], "x", None), ("b~2;", [6], "y", None)))
        await asyncio.sleep(0.2)
        assert w.first.channel.take_all() == w.second.channel.take_all() == [], "both requests have ended"

    play(script)


QUEUE_REPORT = QueueReportOutput(dp_rank=0, rank=RankReport(1, 1, 50), added=["a~1;"], removed=[])


def test_every_frontend_gets_the_queue_reports(play, monkeypatch) -> None:
    monkeypatch.setattr(World, "configuration", msgspec.structs.replace(SAME, flags=Flags(given={})))

    async def script(w: World) -> None:
        await w.until(lambda: len(w.shared._joined) == 2, "both have welcomed the group")
        w.group.say(1, QUEUE_REPORT)
        assert await arrived(w.first) == await arrived(w.second) == QUEUE_REPORT

    play(script)


def test_any_frontend_can_hand_off_its_own_requests(play) -> None:
    """The id is that of the request in the group that computed the prompt, which may be this one."""

    async def script(w: World) -> None:
        order: dict[str, Any] = {"extra_key": None, "cache_salt": None, "tokens": array("q", [1, 2])}
        w.second.channel.send(CopyKvEarlyReq(rid="b~2;", **order))
        (copy,) = await w.received(1)
        assert list(copy.tokens) == [1, 2]
        w.first.channel.send(CopyKvEarlyReq(rid="b~2;", **order))  # the request belongs to another frontend
        w.first.channel.send(tokenized("a~1;", [1]))
        w.first.channel.send(TransferKvReq(rid="a~1;", **order, source="h:1", room=7))
        w.first.channel.send(TransferKvReq(rid="ended", **order, source="h:1", room=8))
        assert [type(message) for message in await w.received(3)][1:] == [TransferKvReq] * 2
        assert len(w.shared._owners) == 2, "this group will not answer for what has ended"
        w.group.say(1, CopiedKvOutput(rid="b~2;", missing=3))
        assert (await arrived(w.second)).missing == 3
        w.group.say(1, StartedReqOutput(rid="a~1;", recomputed_tokens=0))
        assert (await arrived(w.first)).rid == "a~1;"

    play(script)


def test_frontend_aborts_only_its_own_requests(play) -> None:
    async def script(w: World) -> None:
        for rid in ("a~1;", "c~1;"):
            w.first.channel.send(tokenized(rid, [1]))
        w.second.channel.send(tokenized("b~2;", [2]))
        await w.received(3)
        w.second.channel.send(AbortReq(rid="a~1;"))
        w.second.channel.send(AbortReq(abort_all=True))
        assert [(message.rid, message.abort_all) for message in await w.received(1)] == [("b~2;", False)]
        w.first.sessions.close()
        assert sorted(message.rid for message in await w.received(2)) == ["a~1;", "c~1;"], "its clients are gone"

    play(script)


def test_duplicate_request_id_is_refused_and_the_running_request_is_unaffected(play) -> None:
    async def script(w: World) -> None:
        w.first.channel.send(tokenized("a~1;", [1]))
        await w.received(1)
        w.second.channel.send(tokenized("a~1;", [2]))
        refused = await arrived(w.second)
        assert isinstance(refused, AbortReq) and "runs already" in refused.finished_reason["message"]
        w.group.say(1, str_batch(("a~1;", [5], "x", None)))
        assert (await arrived(w.first)).rids == ["a~1;"] and not w.group.received

    play(script)


def test_only_the_primary_changes_the_group_and_replies_go_to_the_sender(play) -> None:
    async def script(w: World) -> None:
        assert "only from the first frontend" in (w.second.channel.refusal(FlushCacheReqInput()) or "")
        assert w.second.channel.refusal(GetInternalStateReq()) is None
        w.second.channel.send(ShadowPlanReq(content="0"))
        w.second.channel.send(FlushCacheReqInput())  # in flight when its sender stopped being the primary
        w.second.channel.send(GetInternalStateReq())
        w.first.channel.send(GetInternalStateReq())
        assert {type(message) for message in await w.received(2)} == {GetInternalStateReq}
        for answer in ("one", "two"):
            w.group.say(1, GetInternalStateReqOutput(internal_state={"of": answer}))
        assert {(await arrived(f)).internal_state["of"] for f in (w.first, w.second)} == {"one", "two"}
        w.first.channel.send(FlushCacheReqInput())
        await w.received(1)
        w.group.say(1, FlushCacheReqOutput(success=True))
        assert (await arrived(w.first)).success
        w.first.channel.send(GetInternalStateReq())
        await w.received(1)
        w.first.sessions.close()
        await w.until(lambda: w.may_change(w.second), "the next is the first")
        w.second.channel.send(GetInternalStateReq())
        await w.received(1)
        for answer in ("of one that is gone", "three"):
            w.group.say(1, GetInternalStateReqOutput(internal_state={"of": answer}))
        assert (await arrived(w.second)).internal_state["of"] == "three"
        assert w.second.of(GroupChanged), "its actor has plans to tell now"

    play(script)


def test_a_query_gets_the_reply_of_each_dp_rank(play, monkeypatch) -> None:
    """With data-parallel attention, each DP rank of the group replies."""
    monkeypatch.setattr(World, "parts", 2)

    async def script(w: World) -> None:
        for frontend in (w.first, w.second):
            frontend.channel.send(GetInternalStateReq())
            await w.received(1)
            for part in range(2):
                w.group.say(1, GetInternalStateReqOutput(internal_state={"part": part}))
            assert [(await arrived(frontend)).internal_state["part"] for _ in range(2)] == [0, 1]

    play(script)


def test_weight_update_marks_the_group_down_for_other_frontends_until_it_restarts(play, monkeypatch) -> None:
    monkeypatch.setattr(shared_group, "CHANGES_GRACE_S", 0.3)

    async def script(w: World) -> None:
        w.first.channel.send(UpdateWeightFromDiskReqInput(model_path="m"))
        await w.until(lambda: bool(w.second.of(GroupLost)), "down for the second")
        assert "changed at run time" in w.second.of(GroupLost)[0].cause and not w.first.of(GroupLost)
        w.first.sessions.close()
        await w.until(lambda: bool(w.group.killed), "the change of one that is gone")
        epoch, cause, planned = w.group.killed[0]
        assert (epoch, planned) == (1, True) and "is gone" in cause
        w.group.become("ready", 2)
        await w.until(lambda: len(w.second.of(GroupReady)) == 2, "it serves the second again")

    play(script)


def test_only_the_primary_sees_a_group_with_preloaded_weights(play) -> None:
    async def script(w: World) -> None:
        w.group.more_info = {"weights_name": PRELOADED}
        w.group.become("ready", 2)
        await w.until(lambda: len(w.first.of(GroupReady)) == 2 and bool(w.second.of(GroupLost)), "the next epoch")
        w.group.more_info = {}
        w.group.become("ready", 3)
        await w.until(lambda: len(w.first.of(GroupReady)) == 3, "the third epoch")
        await w.until(lambda: len(w.second.of(GroupReady)) > 1, "it serves the second again")
        w.second.channel.send(GetInternalStateReq())
        await w.received(1)
        assert len(w.second.of(GroupReady)) == 2

    play(script)


def test_a_loss_is_reported_with_its_cause_and_no_output_follows(play) -> None:
    async def script(w: World) -> None:
        w.first.channel.send(tokenized("a~1;", [1]))
        await w.received(1)
        lost = w.first.channel
        w.group.say(1, str_batch(("a~1;", [5], "x", None)))
        w.group.become("down", 1, "exit")
        w.group.say(1, str_batch(("a~1;", [6], "too late", None)))
        await w.until(lambda: bool(w.first.of(GroupLost)), "lost")
        assert (w.first.of(GroupLost)[0].cause, w.first.of(GroupLost)[0].kind) == ("rank0 exited", "exit")
        assert lost.closed
        w.group.become("ready", 2)
        await w.until(lambda: len(w.first.of(GroupReady)) == 2, "ready again")
        assert w.first.channel.epoch > lost.epoch
        lost.send(tokenized("b~1;", [1]))
        await asyncio.sleep(0.1)
        assert not w.group.received, "a closed channel sends nothing"

    play(script)


def test_kill_order_of_a_frontend_reaches_the_group(play) -> None:
    async def script(w: World) -> None:
        w.second.sessions.kill(0, w.second.channel.epoch, "an operator", planned=True)
        await w.until(lambda: bool(w.group.killed), "killed")
        # The kill is repeated while the group still reports that it is ready, because a kill may get lost.
        assert set(w.group.killed) == {(1, "an operator", True)}
        assert [event.kind for event in w.second.of(GroupLost)] == ["operator"] and w.second.of(KillGroupMessage)
        assert not w.first.of(GroupLost), "for the others it is lost when it is"

    play(script)


def test_an_unencodable_output_fails_its_request_and_the_session_stays(play, monkeypatch) -> None:
    monkeypatch.setattr(source, "MAX_WHOLE_BYTES", 1 << 20)

    async def script(w: World) -> None:
        with pytest.raises(CannotSendError, match="at most"):
            w.first.channel.send(tokenized("a~1;", [1], input_text="x" * (1 << 20)))
        w.first.channel.send(tokenized("b~1;", [1]))
        await w.received(1)
        batch = str_batch(("b~1;", [5], "x", None))
        batch.customized_info = {"a": 1}
        w.group.say(1, batch)
        refused = await arrived(w.first)
        assert "customized_info" in refused.finished_reason["message"]
        assert [message.rid for message in await w.received(1)] == ["b~1;"], "it is aborted at the group"
        w.first.channel.send(tokenized("c~1;", [1]))
        await w.received(1)

    play(script)


def test_a_malformed_payload_ends_the_session_and_the_gateway_reconnects(play) -> None:
    async def script(w: World) -> None:
        session = w.first.sessions.table.groups[0].session
        w.first.sessions.listener.requests(session, 1, b"garbage")
        await w.until(lambda: bool(w.first.of(GroupLost)), "over")
        await w.until(lambda: len(w.first.of(GroupReady)) == 2, "joined again")
        # The frontend learns of the new session first. Until the group does, its outputs are dropped.
        await w.until(lambda: w.shared._diallers[0].end.phase == "joined", "it knows")
        w.shared._diallers[0].outputs(1, b"garbage")
        await w.until(lambda: len(w.first.of(GroupLost)) == 2, "over")
        await w.until(lambda: len(w.first.of(GroupReady)) == 3, "joined again")
        assert not w.second.of(GroupLost)

    play(script)


@pytest.mark.parametrize(("field", "here"), [("model_digest", "abc"), ("upstream", "0.5.21")])
def test_one_compatible_frontend_suffices_when_another_refuses(play, field, here) -> None:
    async def script(w: World) -> None:
        w.second.sessions.close()
        w.second = Frontend(w.addresses[1], "C", **{field: "other"})
        w.second.sessions.start()
        await w.until(lambda: bool(w.shared.refused), "refused")
        (reason,) = w.shared.refused.values()
        assert f"{field}: 'other' here, '{here}' there" in reason and not w.shared.is_refused

    play(script)


def test_a_refused_group_waits_for_other_frontends_for_a_limited_time(play, monkeypatch) -> None:
    async def script(w: World) -> None:
        w.shared.refused, w.shared._was_joined = {w.addresses[0]: "other flags"}, False
        assert not w.shared.is_refused
        monkeypatch.setattr(shared_group, "REFUSED_GRACE_S", 0.0)
        assert w.shared.is_refused

    play(script)


def test_a_leaving_group_stays_while_a_frontend_needs_it(play) -> None:
    async def script(w: World) -> None:
        w.shared.leave("a test")
        for frontend in (w.first, w.second):
            await w.until(lambda frontend=frontend: bool(frontend.of(GroupSuspect)), "it is told")
            assert frontend.of(GroupSuspect)[0].held_up
            assert w.shared.is_needed
            frontend.sessions.release(0)
            await w.until(lambda frontend=frontend: not frontend.sessions.table.groups, "it has left")
            assert frontend.of(GroupLost)[0].kind == "left"
        await w.until(lambda: not w.shared.is_needed, "nobody needs it")
        assert [way.end.phase for way in w.shared._diallers.values()] == ["closed", "closed"]

    play(script)


def test_a_leaving_group_does_not_wait_for_a_frontend_that_cannot_use_it(play) -> None:
    async def script(w: World) -> None:
        w.first.channel.send(UpdateWeightFromDiskReqInput(model_path="m"))
        await w.until(lambda: bool(w.second.of(GroupLost)), "it is down for the second")
        w.shared.leave("a test")
        await w.until(lambda: bool(w.first.of(GroupSuspect)), "the first is told")
        assert w.shared.is_needed
        w.first.sessions.release(0)
        await w.until(lambda: not w.shared.is_needed, "nobody needs it")

    play(script)


def test_group_follows_the_frontends_that_a_dns_name_resolves_to(play, monkeypatch) -> None:
    port, there = free_port(), ["127.0.0.3", "127.0.0.4"]
    monkeypatch.setattr(lookup, "LOOKUP_INTERVAL_S", 0.05)

    look_up = socket.getaddrinfo

    def found(name: Any, *more: Any, **options: Any) -> list[Any]:
        if name != "frontends":
            return look_up(name, *more, **options)
        if not there:
            raise socket.gaierror(socket.EAI_NONAME, "nobody")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (host, port)) for host in there]

    async def script(w: World) -> None:
        w.shared.close("another one begins")
        monkeypatch.setattr(socket, "getaddrinfo", found)
        join = JoinArgs(frontends=[f"frontends:{port}"], name="named", host="h")
        launch = msgspec.structs.replace(plan(KevlarArgs(worker_groups=1)), join=join, configuration=SAME)
        shared = w.shared = SharedGroup(launch, Paths("run"), None, "other")
        frontends = {host: Frontend(f"{host}:{port}", host[-1]) for host in ("127.0.0.3", "127.0.0.4", "127.0.0.5")}
        for frontend in frontends.values():
            frontend.sessions.start()
        shared.start()
        w.group.become("ready", 1)

        async def joined(*hosts: str) -> None:
            await w.until(lambda: {*shared._connected()} == {f"{host}:{port}" for host in hosts}, f"joined {hosts}")

        await joined("127.0.0.3", "127.0.0.4")
        first, second, third = frontends.values()
        await w.until(lambda: w.may_change(first) and not w.may_change(second), "the first of them may change it")
        there.append("127.0.0.5")
        await joined("127.0.0.3", "127.0.0.4", "127.0.0.5")
        there.clear()  # the frontends shut down, and still have requests
        await asyncio.sleep(1.0)
        await joined("127.0.0.3", "127.0.0.4", "127.0.0.5")
        second.sessions.close()
        await w.until(lambda: len(shared._diallers) == 2, "it is dialled no more")
        there.append("127.0.0.4")
        second = Frontend(f"127.0.0.4:{port}", "new")
        second.sessions.start()
        await joined("127.0.0.3", "127.0.0.4", "127.0.0.5")
        for frontend in (first, second, third):
            frontend.sessions.close()

    play(script)


def test_group_fetches_its_flags_from_a_frontend(play, monkeypatch) -> None:
    monkeypatch.setattr("sglang_kevlar.cluster.join.version", lambda _: SAME.upstream)

    async def script(w: World) -> None:
        setup = await asyncio.to_thread(ask, [f"127.0.0.1:{free_port()}", w.addresses[0]], None)
        assert setup.argv == ["--device", "cpu"] and setup.kevlar["lease"] == 5.0
        # In a rollout one frontend has other flags, and waits for its first group.
        waiting = Frontend(f"127.0.0.1:{free_port()}", "C")
        waiting.plan = msgspec.structs.replace(waiting.plan, argv=["--device", "cuda"])
        waiting.sessions = GroupSessions(waiting.plan, waiting._on_event)
        waiting.sessions.start()
        frontends = [w.addresses[0], waiting.plan.kevlar.listen]
        assert (await asyncio.to_thread(ask, frontends, None)).argv == ["--device", "cuda"]
        waiting.sessions.listener.sessions.ending = True
        assert (await asyncio.to_thread(ask, frontends, None)).argv == ["--device", "cpu"]
        waiting.sessions.close()
        monkeypatch.setattr("sglang_kevlar.cluster.join.version", lambda _: "9")
        with pytest.raises(JoinRefusedError, match=f"it runs SGLang {SAME.upstream}, and this group 9"):
            await asyncio.to_thread(ask, w.addresses, None)

    play(script)


def test_in_a_rollout_of_sglang_each_group_takes_the_flags_of_a_frontend_with_its_release(play, monkeypatch) -> None:
    async def script(w: World) -> None:
        upgraded = Frontend(f"127.0.0.1:{free_port()}", "C", upstream="9")
        upgraded.sessions.start()
        frontends = [w.addresses[0], upgraded.plan.kevlar.listen]
        for release in (SAME.upstream, "9"):
            monkeypatch.setattr("sglang_kevlar.cluster.join.version", lambda _, release=release: release)
            for order in (frontends, frontends[::-1]):
                assert (await asyncio.to_thread(ask, order, None)).upstream == release
        upgraded.sessions.close()

    play(script)


def test_a_rank_queries_the_sources_of_its_weights(play) -> None:
    def ask_weights(address: str) -> Any:
        message = AskWeightsMessage(session=query.session(), rank=1)
        with zmq.Context() as context:
            return decode(to_group, query.ask(context, address, None, message))

    async def script(w: World) -> None:
        await w.until(lambda: 0 in w.first.sessions.table.groups, "joined")
        offer = w.first.sessions.offer_weights
        offer(7, ["tcp://gone:1", "tcp://gone:2"])
        offer(0, ["tcp://here:1", "tcp://here:2"])
        assert (await asyncio.to_thread(ask_weights, w.addresses[0])).endpoints == {0: "tcp://here:2"}
        offer(0, ["", ""])
        assert not (await asyncio.to_thread(ask_weights, w.addresses[0])).endpoints

    play(script)


def test_group_with_another_protocol_version_is_refused_before_it_starts(play, monkeypatch) -> None:
    monkeypatch.setattr("sglang_kevlar.cluster.join.AskMessage", partial(AskMessage, version=0))

    async def script(w: World) -> None:
        with pytest.raises(JoinRefusedError, match="version 0 on the joining host"):
            await asyncio.to_thread(ask, w.addresses, None)

    play(script)
