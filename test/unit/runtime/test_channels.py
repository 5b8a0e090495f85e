"""The sockets of one epoch: the order of messages, waiting for a connection, and closing."""

from __future__ import annotations

import asyncio
import os
import tempfile
from types import SimpleNamespace

import msgspec
import pytest
import zmq

from kevlar_testing.fakes.frontend_fakes import AbortReq, plan
from kevlar_testing.fakes.lifecycles import lifecycle
from sglang_kevlar.cluster.gateway.local_group import LocalGroup
from sglang_kevlar.config.plan import JoinArgs, KevlarArgs, Paths
from sglang_kevlar.core.group_messages import GroupReportMessage, ProcessRef
from sglang_kevlar.core.group_source import Place
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.membership import GroupReady
from sglang_kevlar.runtime.monitor import channels
from sglang_kevlar.runtime.monitor.channels import EpochSockets, GroupChannel
from sglang_kevlar.runtime.monitor.loads import LoadFile
from sglang_kevlar.runtime.monitor.local_groups import LocalGroups
from sglang_kevlar.runtime.processes.linux import identify


def channel_of(paths: Paths, epoch: int) -> GroupChannel:
    sockets = EpochSockets(zmq.Context(), paths, 0, epoch)
    return GroupChannel(sockets, lifecycle(epoch=epoch), Place("0"), LoadFile(plan(KevlarArgs()), 0, epoch))


@pytest.mark.io
async def test_a_channel_keeps_a_message_until_it_is_taken_and_drains_it_first():
    with tempfile.TemporaryDirectory() as directory:
        paths = Paths(directory)
        channel = channel_of(paths, 1)
        group = zmq.Context().socket(zmq.PUSH)
        group.connect(paths.channel(0, 1, "tokenizer"))
        for number in range(3):
            channels.io_struct.sock_send(group, AbortReq(rid=str(number)))
        await channel.arrival()
        await channel.arrival()
        assert channel.take().rid == "0"
        await channel.arrival()
        await asyncio.sleep(0.2)
        assert [message.rid for message in channel.take_all()] == ["1", "2"]
        waits = asyncio.ensure_future(channel.arrival())
        await asyncio.sleep(0.05)
        channel.close()
        await asyncio.wait_for(waits, 5)
        channel.send(AbortReq(rid="x"))
        group.close(linger=0)


@pytest.mark.io
async def test_waiting_for_a_connection_ends_when_the_channel_closes():
    with tempfile.TemporaryDirectory() as directory:
        paths = Paths(directory)
        channel = channel_of(paths, 1)
        waits = asyncio.ensure_future(channel.connected())
        await asyncio.sleep(0.1)
        channel.close()
        assert await asyncio.wait_for(waits, 5) is False
        channel = channel_of(paths, 2)
        group = zmq.Context().socket(zmq.PULL)
        group.connect(paths.channel(0, 2, "scheduler"))
        assert await channel.connected()
        channel.close()
        group.close(linger=0)


@pytest.mark.io
async def test_a_scheduler_finds_all_messages_of_a_batch_once_it_finds_the_first():
    with tempfile.TemporaryDirectory() as directory:
        paths = Paths(directory)
        channel = channel_of(paths, 1)
        with channels.sending_together([channel]), pytest.raises(channels.ChannelFullError):
            channel.send(AbortReq(rid="nobody reads"))
        group = zmq.Context().socket(zmq.PULL)
        group.connect(paths.channel(0, 1, "scheduler"))
        assert await channel.connected()
        with channels.sending_together([channel]):
            for number in range(100):
                channel.send(AbortReq(rid=str(number)))
            assert not group.poll(50)
        channel.send(AbortReq(rid="later"))
        assert group.poll(5000)
        assert [channels.io_struct.sock_recv(group, zmq.NOBLOCK).rid for _ in range(100)] == [*map(str, range(100))]
        assert channels.io_struct.sock_recv(group).rid == "later"
        channel.close()
        group.close(linger=0)


@pytest.mark.io
async def test_the_batches_of_one_loop_iteration_become_one_message_without_a_further_send():
    with tempfile.TemporaryDirectory() as directory:
        paths = Paths(directory)
        channel = channel_of(paths, 1)
        group = zmq.Context().socket(zmq.PULL)
        group.connect(paths.channel(0, 1, "scheduler"))
        assert await channel.connected()
        for size in (3, 2):
            for number in range(size):
                with channels.sending_together([channel]):
                    channel.send(AbortReq(rid=str(number)))
            await asyncio.sleep(0)
            assert group.poll(5000)
            assert len(group.recv_multipart()) == size
        channel.close()
        group.close(linger=0)


@pytest.mark.io
async def test_connecting_times_out_if_the_group_never_connects(monkeypatch):
    monkeypatch.setattr(channels, "CONNECT_TIMEOUT_S", 0.1)

    monkeypatch.setattr(channels.io_struct, "sock_send", lambda socket, obj, flags: socket.send(b"", flags))
    with tempfile.TemporaryDirectory() as directory:
        channel = channel_of(Paths(directory), 1)
        assert not await channel.connected()
        with pytest.raises(channels.ChannelFullError):
            channel.send(SimpleNamespace)
        channel.close()


@pytest.mark.io
async def test_a_promoted_standby_is_connected(tmp_path) -> None:
    """A warm standby's sockets are bound before its promotion, and removed when another standby replaces it."""
    paths = Paths(str(tmp_path))
    groups = LocalGroups(plan(KevlarArgs()), paths, lambda _: None)
    me = ProcessRef("supervisor", *identify(os.getpid()))

    def report(epoch: int, waits: int | None) -> GroupReportMessage:
        return GroupReportMessage(group=0, epoch=epoch, phase="ready", supervisor=me, members=[], next_number=waits)

    groups._loop = asyncio.get_running_loop()
    for waits in (2, 2, None, 3):
        groups._watch(report(1, waits))
    assert not os.path.exists(paths.requests(0, 2).removeprefix("ipc://"))
    waiting = zmq.Context().socket(zmq.PULL)
    waiting.connect(paths.requests(0, 3))
    groups._watch(report(3, None))
    channel = groups.open(GroupReady(lifecycle(epoch=3), InitInfo()))
    assert await channel.connected()
    channel.close()
    waiting.close()
    assert not os.path.exists(paths.requests(0, 3).removeprefix("ipc://"))


def test_a_gateway_out_of_descriptors_restarts_the_group(tmp_path, monkeypatch) -> None:
    launch = msgspec.structs.replace(plan(KevlarArgs()), join=JoinArgs(frontends=["h:1"], name="g", host="h"))
    said = []
    group = LocalGroup(launch, Paths(str(tmp_path)), print, lambda: said.append(group.state()))
    monkeypatch.setattr(group._monitor, "open", lambda _: EpochSockets(zmq.Context(), Paths("/nowhere"), 0, 1))
    me = ProcessRef("supervisor", 1, 1)
    report = GroupReportMessage(group=0, epoch=1, phase="ready", supervisor=me, members=[])
    group._monitor.act(group._monitor.table.on_report(report, 0.0))
    assert [(state.phase, state.kind) for state in said] == [("down", "unfit")]
