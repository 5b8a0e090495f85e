"""What a server makes of a lookup of its siblings that fails. The test's own resolver gives loopback addresses."""

from __future__ import annotations

import socket
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes.relay_world import eventually
from sglang_kevlar.siblings import dialler
from sglang_kevlar.siblings.neighbours import Neighbours

HOSTS = [f"127.0.0.{number}" for number in range(1, 13)]


@pytest.mark.io
@pytest.mark.parametrize(("error", "stay_listed"), [(socket.EAI_AGAIN, True), (socket.EAI_NONAME, False)])
async def test_a_failed_lookup_does_not_move_the_kv_holder(monkeypatch, error: int, stay_listed: bool) -> None:
    resolver = SimpleNamespace(fails=False, failures=0)
    getaddrinfo = socket.getaddrinfo

    def look_up(name: str, port: int, *more: Any, **options: Any) -> list[Any]:
        if name != "siblings.test":
            return getaddrinfo(name, port, *more, **options)
        if resolver.fails:
            resolver.failures += 1
            raise socket.gaierror(error, "no answer")
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", (host, port)) for host in HOSTS]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(dialler, "LOOKUP_INTERVAL_S", 0.01)
    neighbours = Neighbours()
    follower = dialler.Dialler(["siblings.test:30000"], None, "0.0.0.0", 30000, has_tls=False, lease_s=1)
    follower.source = SimpleNamespace(neighbours=neighbours, linked=list)
    follower.start()
    try:
        await eventually(lambda: neighbours.listed)
        connected = neighbours.wanted([], [], 0.0)
        resolver.fails = True
        await eventually(lambda: resolver.failures > 2)
        assert neighbours.wanted(connected, [], 0.0) == connected
        assert len(neighbours.listed) == (len(HOSTS) if stay_listed else 0)
    finally:
        await follower.close()


@pytest.mark.io
@pytest.mark.parametrize(("host", "listed"), [("::", "[::1]:30000"), ("0.0.0.0", "127.0.0.1:30000")])
async def test_a_dual_stack_name_gives_the_addresses_on_which_the_pods_listen(monkeypatch, host, listed) -> None:
    getaddrinfo = socket.getaddrinfo

    def look_up(name: str, port: int, *more: Any, **options: Any) -> list[Any]:
        if name != "siblings.test":
            return getaddrinfo(name, port, *more, **options)
        addresses = {socket.AF_INET: "127.0.0.1", socket.AF_INET6: "::1"}
        return [(family, socket.SOCK_STREAM, 0, "", (address, port)) for family, address in addresses.items()]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    neighbours = Neighbours()
    follower = dialler.Dialler(["siblings.test:30000"], None, host, 30000, has_tls=False, lease_s=1)
    follower.source = SimpleNamespace(neighbours=neighbours, linked=list)
    follower.start()
    try:
        await eventually(lambda: neighbours.listed)
        assert neighbours.listed == {listed}
    finally:
        await follower.close()
