"""A server's ports are reserved from its start, and probing a port does not occupy it."""

from __future__ import annotations

import asyncio
import errno
import select
import socket
import urllib.error
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from urllib.request import Request

import pytest
import uvloop
import zmq
from starlette.responses import RedirectResponse

from kevlar_testing.fakes.served_app import serving
from kevlar_testing.ports import ephemeral_port, to_itself
from sglang_kevlar.cluster import query, sockets
from sglang_kevlar.cluster.protocol import AskMessage
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.runtime.launcher import main
from sglang_kevlar.runtime.launcher.listeners import known_listeners
from sglang_kevlar.runtime.processes import held_ports, port_probe
from sglang_kevlar.runtime.processes.held_ports import HeldPorts, Listener, PortTakenError, shared_sockets


@pytest.fixture
def port() -> Iterator[int]:
    """A port that is reserved."""
    port = ephemeral_port()
    held = HeldPorts()
    held.keep([("--port", "127.0.0.1", port)])
    yield port
    held.keep([])


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0", "localhost", ""])
def test_second_server_cannot_reserve_a_reserved_port(port: int, host: str) -> None:
    with pytest.raises(PortTakenError, match=f"--port {port}: .*another server of SGLang-Kevlar"):
        HeldPorts().keep([("--port", host, port)])


def test_another_server_can_use_another_address_or_port(port: int) -> None:
    HeldPorts().keep([("--port", "127.0.0.2", port), ("--port", "127.0.0.1", ephemeral_port())])


def test_ports_that_are_no_longer_needed_are_released() -> None:
    """The configuration may name another port than the command line did."""
    first, then = ("--port", "", ephemeral_port()), ("--port", "", ephemeral_port())
    server, other = HeldPorts(), HeldPorts()
    for listeners in ([first], [first, then], [then]):
        server.keep(listeners)
    other.keep([first])
    with pytest.raises(PortTakenError):
        other.keep([then])
    server.keep([])
    other.keep([then])
    other.keep([])


def test_port_on_which_another_program_listens_is_refused() -> None:
    with socket.socket() as program:
        program.bind(("127.0.0.1", 0))
        program.listen()
        with pytest.raises(PortTakenError, match="Address already in use"):
            HeldPorts().keep([("--port", "127.0.0.1", program.getsockname()[1])])


def test_one_address_of_a_host_is_enough(monkeypatch: pytest.MonkeyPatch) -> None:
    """Other addresses, such as those of IPv6, may be missing. If all fail, the error says why, as for a privileged
    port."""
    listener, missing = ("--port", "localhost", ephemeral_port()), [True, False]

    def shared(*found: Any, real=held_ports._shared) -> socket.socket:
        if missing.pop(0):
            raise PermissionError(errno.EACCES, "Permission denied")
        return real(*found)

    monkeypatch.setattr(held_ports, "_shared", shared)
    monkeypatch.setattr(held_ports, "_addresses", lambda _, port: [(socket.AF_INET, 1, 6, ("127.0.0.1", port))] * 2)
    HeldPorts().keep([listener])
    missing += [True, True]
    with pytest.raises(PortTakenError, match="cannot listen on localhost: Permission denied"):
        HeldPorts().listen(listener)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_frontend_can_listen_on_a_reserved_port(port: int, run: Callable[..., None]) -> None:
    """Until the frontend listens, clients are refused and do not wait."""

    async def serve() -> None:
        server = await asyncio.get_running_loop().create_server(asyncio.Protocol, "127.0.0.1", port)
        await asyncio.to_thread(port_probe.reach, "127.0.0.1", port, 5)
        server.close()

    for _ in range(2):  # the second frontend replaces one that crashed
        with pytest.raises(ConnectionRefusedError):
            port_probe.reach("127.0.0.1", port, 5)
        run(serve())


def test_shared_http_sockets_and_zmq_can_bind_a_reserved_port(port: int) -> None:
    listening = [*shared_sockets("127.0.0.1", port), *shared_sockets("127.0.0.1", port)]
    for each in listening:
        each.listen()
    for each in listening:
        each.close()
    with zmq.Context() as context, context.socket(zmq.ROUTER) as router:
        router.bind(f"tcp://127.0.0.1:{port}")


@pytest.mark.parametrize("ask", ["reach", "http", "https"])
def test_probing_a_port_does_not_occupy_it(ask: str, monkeypatch: pytest.MonkeyPatch) -> None:
    port = ephemeral_port()
    monkeypatch.setattr(socket.socket, "connect", to_itself)
    with pytest.raises((ConnectionRefusedError, urllib.error.URLError), match="nobody listens"):
        if ask == "reach":
            port_probe.reach("127.0.0.1", port, 5)
        else:
            port_probe.open_url(f"{ask}://127.0.0.1:{port}/health", timeout=5)
    with socket.socket() as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        server.bind(("127.0.0.1", port))


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ("--port 40000", [("--port", "127.0.0.1", 40000)]),
        ("--port=1 --host 0.0.0.0 --port=2", [("--port", "0.0.0.0", 2)]),
        ("--port 0", []),
        ("", [("--port", "127.0.0.1", 30000)]),
    ],
)
def test_listeners_are_read_from_the_command_line(flags: str, expected: list[Listener]) -> None:
    assert known_listeners(KevlarArgs(), flags.split()) == expected


def test_known_listeners_include_every_port_of_a_frontend() -> None:
    kevlar = KevlarArgs(admin_port=3, listen="[::1]:4")
    expected = [("--port", "127.0.0.1", 2), ("--admin-port", "127.0.0.1", 3), ("--listen", "::1", 4)]
    assert known_listeners(kevlar, ["--port", "2"]) == expected


def test_launcher_reserves_its_port_before_sglang_is_loaded(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    port, seen, said = ephemeral_port(), [], []
    file = tmp_path / "flags.yaml"
    file.write_text(f"model-path: none\nport: {port}\nhang-timeout: 7\nlease: 9\n")

    def launch(kevlar: KevlarArgs, *_: object) -> int:
        assert (kevlar.hang_timeout, kevlar.lease) == (7, 8)
        with pytest.raises(PortTakenError):
            HeldPorts().keep([("--port", "127.0.0.1", port)])
        seen.append(port)
        return 0

    monkeypatch.setattr(main, "launch", launch)
    monkeypatch.setattr(main, "log", said.append)
    monkeypatch.setattr(main.signals, "exit_on_signal", lambda: None)
    monkeypatch.setattr(main.engine_environment, "prepare", lambda *_: None)
    for _ in range(2):  # a port that is taken now may be free by the time it is needed
        assert main.run([f"--config={file}", "--lease", "8"]) == 0
        other = HeldPorts()
        other.keep([("--port", "127.0.0.1", port)])
    assert seen == [port, port]
    (line,) = said
    assert f"--port {port}: cannot listen on 127.0.0.1" in line


def test_a_group_that_waits_for_its_frontend_does_not_connect_to_itself(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sockets, "split_address", lambda _: ("127.0.0.1", 0))
    port = ephemeral_port()
    with zmq.Context() as context, pytest.raises(query.NoReplyError, match="nobody listens"):
        # ZMQ binds the connection to what follows the semicolon.
        query.ask(context, f"127.0.0.1:{port};127.0.0.1:{port}", None, AskMessage(session=query.session()))


@pytest.mark.parametrize("host", ["127.0.0.1", "0.0.0.0"])
def test_this_host_is_reached_without_the_proxy(monkeypatch: pytest.MonkeyPatch, host: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as proxy, socket.create_server(("127.0.0.1", 0)) as server:
        monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{proxy.getsockname()[1]}")
        monkeypatch.setenv("no_proxy", "")
        with pytest.raises(OSError, match="timed out"):
            port_probe.open_url(f"http://{host}:{server.getsockname()[1]}", timeout=0.05)
        assert select.select([proxy, server], [], [], 5)[0] == [server]


@pytest.mark.io
@pytest.mark.parametrize("method", ["GET", "POST"])
async def test_a_redirect_does_not_carry_a_key_elsewhere(method: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        elsewhere = f"http://127.0.0.1:{other.getsockname()[1]}/"
        async with serving(RedirectResponse(elsewhere, 302)) as port:
            request = Request(f"http://127.0.0.1:{port}/", headers={"Authorization": "Bearer key"}, method=method)
            with pytest.raises(urllib.error.HTTPError, match=f"redirects to {elsewhere}") as raised:
                await asyncio.to_thread(port_probe.open_url, request, 20)
            raised.value.close()
        assert not select.select([other], [], [], 0)[0]
