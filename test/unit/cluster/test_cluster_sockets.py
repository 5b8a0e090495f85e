"""Listener and dialler over loopback: closes are seen immediately, messages arrive, and nothing blocks."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing.event_loops import run_with_io
from kevlar_testing.fakes.cluster_world import (
    EventRecorder,
    dialling,
    eventually,
    listening,
    made_key,
    sessions,
    turn,
)
from sglang_kevlar.cluster import server_socket as router_module
from sglang_kevlar.cluster.listener import Listener
from sglang_kevlar.cluster.protocol import (
    GroupState,
    KillMessage,
    OutputsMessage,
    RequestsMessage,
    StateMessage,
    WelcomeMessage,
)
from sglang_kevlar.cluster.server_socket import SocketRouter
from sglang_kevlar.cluster.sessions.link import Ended, Joined, NotJoined
from sglang_kevlar.cluster.sockets import UNIX, wait
from sglang_kevlar.config.keys import ClusterKey, ClusterKeyError

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).parent.with_name("programs")
PEER = PROGRAMS / "cluster_dialler.py"


FRONTEND = PROGRAMS / "cluster_listener.py"


@pytest.fixture
def peers() -> Iterator[list[subprocess.Popen[bytes]]]:
    running: list[subprocess.Popen[bytes]] = []
    yield running
    for peer in running:
        peer.kill()
        peer.wait()


def test_messages_stay_in_their_session_when_a_stopped_frontend_resumes(
    peers: list[subprocess.Popen[bytes]],
) -> None:
    peer = subprocess.Popen([sys.executable, FRONTEND], stdout=subprocess.PIPE)
    peers.append(peer)
    assert peer.stdout is not None
    with peer.stdout, dialling(peer.stdout.readline().decode().strip(), None) as (dialler, heard):
        turn(dialler, until=lambda: heard.of(RequestsMessage))
        first = heard.of(WelcomeMessage)[0].session
        os.kill(peer.pid, signal.SIGSTOP)
        dialler.outputs(1, b"before the end")
        turn(dialler, until=lambda: heard.of(Ended))
        assert heard.of(Ended)[0].kind == "silent"
        dialler.outputs(1, b"between")
        os.kill(peer.pid, signal.SIGCONT)
        turn(dialler, until=lambda: len(heard.of(WelcomeMessage)) == 2)
        second = heard.of(WelcomeMessage)[1].session
        turn(dialler, until=lambda: len(heard.of(RequestsMessage)) == 2)
        assert [event.payload.decode() for event in heard.of(RequestsMessage)] == [first, second]
        dialler.outputs(1, b"after")
        assert peer.stdout.readline().decode() == f"{first} before the end\n"
        assert peer.stdout.readline().decode() == f"{second} after\n"


def start(peers: list[subprocess.Popen[bytes]], listener: Listener, name: str, key: ClusterKey | None = None) -> int:
    secret, public = (key.secret.decode(), key.public.decode()) if key else ("", "")
    arguments = [sys.executable, PEER, listener.address, name, secret, public]
    peers.append(subprocess.Popen(arguments))
    return peers[-1].pid


@pytest.mark.io
async def test_messages_arrive_in_order_both_ways_on_an_event_loop() -> None:
    key = made_key()
    with listening(key) as (listener, at_frontend), dialling(listener.address, key) as (dialler, at_group):
        listener.start()
        dialler.start()
        await eventually(lambda: at_frontend.of(Joined) and at_group.of(WelcomeMessage))
        session = at_frontend.of(Joined)[0].session
        for number in range(3000):
            listener.requests(session, 1, b"request %d" % number)
            dialler.outputs(1, b"output %d" % number)
        dialler.change_state(GroupState(epoch=1, phase="down", cause="it fell"))
        listener.kill(session, 1, "slow", planned=True)
        await eventually(lambda: at_group.of(KillMessage) and len(at_frontend.of(StateMessage)) == 2)
        assert [e.payload for e in at_group.of(RequestsMessage)] == [b"request %d" % i for i in range(3000)]
        assert [e.payload for e in at_frontend.of(OutputsMessage)] == [b"output %d" % i for i in range(3000)]
        assert at_frontend.of(StateMessage)[-1].state.cause == "it fell"
        assert not at_frontend.of(Ended)


def test_a_frontend_polls_before_it_has_an_event_loop() -> None:
    key = made_key()
    with contextlib.ExitStack() as sockets:
        listener, at_frontend = sockets.enter_context(listening(key))
        dialler, at_group = sockets.enter_context(dialling(listener.address, key))
        # The group drops outputs until it knows that it is admitted.
        turn(listener, dialler, until=lambda: at_frontend.of(Joined) and at_group.of(WelcomeMessage))

        async def on_the_loop() -> None:
            with sockets:  # they are closed while their loop still runs
                listener.start()
                dialler.start()
                dialler.outputs(1, b"x")
                await eventually(lambda: at_frontend.of(OutputsMessage))

        run_with_io(on_the_loop())


def test_killed_process_is_detected_long_before_its_lease_expires(peers: list[subprocess.Popen[bytes]]) -> None:
    key = made_key()
    with listening(key, lease=500.0) as (listener, heard):
        pid = start(peers, listener, "group", key)
        turn(listener, until=lambda: heard.of(Joined))
        os.kill(pid, signal.SIGKILL)
        turn(listener, until=lambda: heard.of(Ended))
        assert heard.of(Ended)[0].kind == "closed"


def test_messages_sent_before_a_close_arrive_first() -> None:
    with listening(None) as (listener, at_frontend):
        with dialling(listener.address, None) as (dialler, at_group):
            turn(listener, dialler, until=lambda: at_group.of(WelcomeMessage))
            for number in range(500):
                dialler.outputs(1, b"%d" % number)
        # The group has left and closed its socket, and the frontend has read none of that yet.
        turn(listener, until=lambda: at_frontend.of(Ended))
        assert len(at_frontend.of(OutputsMessage)) == 500
        assert at_frontend.of(Ended)[0].kind == "left"


def test_reused_descriptor_is_not_mistaken_for_the_old_connection(
    peers: list[subprocess.Popen[bytes]],
) -> None:
    with listening(None, lease=500.0) as (listener, heard):
        numbers = []
        for name in ("first", "second", "third"):
            pid = start(peers, listener, name)
            if len(peers) > 1:
                # Nothing is read meanwhile, so the old connection's close and the new connection arrive together.
                os.kill(peers[-2].pid, signal.SIGKILL)
                peers[-2].wait()
                time.sleep(1.5)
            turn(listener, until=lambda: len(heard.of(Joined)) == len(peers))
            turn(listener, until=lambda: len(heard.of(Ended)) == len(peers) - 1)
            (end,) = listener.sessions
            assert end.identity.name == name and pid == peers[-1].pid
            numbers.append(listener._router._senders[end.sender].fd)
        assert len(set(numbers)) < 3, "no number was used again"


def test_group_joins_a_frontend_that_starts_later() -> None:
    router = SocketRouter("127.0.0.1:0", None)
    address = router.address
    router.close()
    with dialling(address, None) as (dialler, at_group):
        turn(dialler, until=lambda: len(at_group.of(NotJoined)) >= 2)
        assert at_group.of(NotJoined)[0].reason == "cannot connect"
        listener = Listener(address, None, sessions(), lambda event: None)
        try:
            turn(listener, dialler, until=lambda: at_group.of(WelcomeMessage))
        finally:
            listener.close("over", 1.0)
        turn(dialler, until=lambda: at_group.of(Ended))
        assert at_group.of(Ended)[0].reason == "over"


def test_group_that_stops_reading_is_dropped_without_blocking(
    monkeypatch: pytest.MonkeyPatch, peers: list[subprocess.Popen[bytes]]
) -> None:
    monkeypatch.setattr(router_module, "SEND_HWM", 50)
    with listening(None, lease=500.0) as (listener, heard):
        pid = start(peers, listener, "group")
        turn(listener, until=lambda: heard.of(Joined))
        os.kill(pid, signal.SIGSTOP)
        session = heard.of(Joined)[0].session
        for _ in range(300):
            listener.requests(session, 1, bytes(1 << 20))
            if heard.of(Ended):
                break
        assert heard.of(Ended)[0].kind == "unread"
        listener.requests(session, 1, b"to nobody")


def test_non_loopback_address_needs_a_cluster_key() -> None:
    with pytest.raises(ClusterKeyError, match=r"only a loopback address can be listened on, not 0\.0\.0\.0"):
        SocketRouter("0.0.0.0:0", None)
    # The wildcard address is no loopback address, but would lead to this test's own socket if it were dialled.
    with (
        socket.create_server(("127.0.0.1", 0)) as own,
        dialling(f"0.0.0.0:{own.getsockname()[1]}", None) as (dialler, _),
        pytest.raises(ClusterKeyError, match="only a loopback address"),
    ):
        turn(dialler, until=lambda: False)


def test_host_name_is_resolved_for_listening() -> None:
    router = SocketRouter("localhost:0", None)
    assert router.address.startswith("127.0.0.1:")
    router.close()
    with pytest.raises(ValueError, match=r"cannot listen on 'no\.such\.host\.invalid'"):
        SocketRouter("no.such.host.invalid:0", None)
    with dialling("no.such.host.invalid:5", made_key()) as (dialler, heard):
        turn(dialler, until=lambda: heard.of(NotJoined))
        assert heard.of(NotJoined)[0].reason == "cannot connect"


def test_unix_socket_needs_no_key_and_no_port(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(router_module, "UNJOINED_TIMEOUT_S", 0.2)
    path = str(tmp_path / "peers")
    with socket.socket(socket.AF_UNIX) as killed:
        killed.bind(path)  # a killed process leaves its socket file behind
    listener = Listener(f"{UNIX}{path}", None, sessions(), heard := EventRecorder())
    with dialling(listener.address, None) as (dialler, at_group), socket.socket(socket.AF_UNIX) as stranger:
        turn(listener, dialler, until=lambda: heard.of(Joined) and at_group.of(WelcomeMessage))
        stranger.connect(path)
        turn(listener, dialler, until=lambda: listener.connections == 2)
        turn(listener, dialler, until=lambda: listener.connections == 1)
        while stranger.recv(1000):
            pass  # ZMQ's greeting, and then EOF
        dialler.outputs(1, b"x")
        turn(listener, dialler, until=lambda: heard.of(OutputsMessage))
    turn(listener, until=lambda: heard.of(Ended))
    listener.close("the test is over", None)


def test_failed_connection_attempts_leak_no_descriptors() -> None:
    with dialling("127.0.0.1:1", None) as (dialler, heard):
        turn(dialler, until=lambda: heard.of(NotJoined))
        before = len(os.listdir("/proc/self/fd"))
        for _ in range(50):
            dialler.end._retry_at = 0.0
            count = len(heard.of(NotJoined))
            turn(dialler, until=lambda n=count: len(heard.of(NotJoined)) > n)
        # ZMQ closes descriptors asynchronously.
        turn(dialler, until=lambda: len(os.listdir("/proc/self/fd")) <= before + 10)


def test_a_wait_without_sockets_does_not_spin():
    began = time.monotonic()
    wait([], 0.05)
    assert time.monotonic() - began >= 0.05
