"""Transport windows between processes: what arrives, and what happens when the other end is gone."""

from __future__ import annotations

import itertools
import os
import secrets
import signal
import socket
import subprocess
import sys
import time
import zlib
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from urllib.parse import urlsplit

import numpy as np
import pytest

from sglang_kevlar.config import keys
from sglang_kevlar.config.plan import KevlarArgs, Paths, window_name
from sglang_kevlar.features import preparation
from sglang_kevlar.kv import transport
from sglang_kevlar.kv.replication.sockets import Network
from sglang_kevlar.kv.transport import Transport, TransportError, mooncake
from sglang_kevlar.runtime.launcher import prepare

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).parent.with_name("programs")
SIZE = 1 << 20
NUMBERS = itertools.count()

TARGET = PROGRAMS / "transfer_target.py"


class Target:
    def __init__(self, name: str, host: str = "127.0.0.1") -> None:
        self._process = subprocess.Popen(
            [sys.executable, TARGET, name, host], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )
        self.pid = self._process.pid

    def ask(self, *words: object) -> str:
        self.tell(*words)
        assert self._process.stdout is not None
        return self._process.stdout.readline().strip()

    def tell(self, *words: object) -> None:
        assert self._process.stdin is not None
        print(*words, file=self._process.stdin, flush=True)

    def take(self, source: Transport, size: int = SIZE) -> transport.Outgoing:
        """Open a window from ``source`` to this target."""
        outgoing = source.offer(window_name("0" * 8, 0, os.getpid(), 0, next(NUMBERS)), size)
        outgoing.accepted(self.ask("take", outgoing.descriptor, size))
        return outgoing

    def checksum(self, offset: int, size: int) -> int:
        return int(self.ask("checksum", offset, size))

    def kill(self) -> None:
        self._process.kill()
        self._process.communicate()


@cache
def source_of(name: str) -> Transport:
    return transport.choose(name, "127.0.0.1")


def skip_without(name: str) -> None:
    try:
        transport.require(name)
    except TransportError as error:
        pytest.skip(str(error))


@pytest.fixture(params=["shm", "mooncake"])
def name(request: pytest.FixtureRequest) -> str:
    skip_without(request.param)
    return request.param


@pytest.fixture
def target(name: str) -> Iterator[Target]:
    target = Target(name)
    yield target
    target.kill()


@pytest.fixture
def engine() -> mooncake.Mooncake:
    skip_without("mooncake")
    source = source_of("mooncake")
    assert isinstance(source, mooncake.Mooncake)
    return source


def test_pushed_bytes_arrive_at_the_same_offset(name: str, target: Target) -> None:
    window = target.take(source_of(name))
    dice = np.random.default_rng(1)
    for _ in range(100):
        first, last = sorted(int(end) for end in dice.integers(0, SIZE + 1, 2))
        if first == last:
            continue
        window.bytes[first:last] = dice.integers(0, 256, last - first, dtype=np.uint8)
        window.push(first, last - first)
        assert target.checksum(first, last - first) == zlib.crc32(window.bytes[first:last].data)
    assert target.checksum(0, SIZE) == zlib.crc32(window.bytes.data)
    window.close()


def test_consecutive_windows_each_deliver_their_bytes(name: str, target: Target) -> None:
    for number in range(20):
        window = target.take(source_of(name), SIZE if number % 3 else 2 * SIZE)
        window.bytes[:] = number
        window.push(0, len(window.bytes))
        assert target.checksum(0, SIZE) == zlib.crc32(bytes([number]) * SIZE)
        target.tell("close")
        window.close()


@pytest.mark.parametrize("name", ["mooncake"], indirect=True)
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGSTOP])
def test_push_to_a_killed_or_stopped_target_fails_quickly(name: str, target: Target, number: int) -> None:
    size = 32 * SIZE  # more than sockets hold
    window = target.take(source_of(name), size)
    os.kill(target.pid, number)
    started = time.monotonic()
    with pytest.raises(TransportError, match="failed"):
        window.push(0, size)
    assert time.monotonic() - started < 2 * mooncake.STALL_TIMEOUT_S
    # Writes to other targets still work.
    other = Target(name)
    again = other.take(source_of(name), size)
    again.push(0, size)
    assert other.checksum(0, size) == zlib.crc32(again.bytes.data)
    other.kill()
    window.close()
    again.close()


@pytest.mark.parametrize("name", ["mooncake"], indirect=True)
def test_hanging_write_times_out(name: str, target: Target, monkeypatch: pytest.MonkeyPatch) -> None:
    window = target.take(source_of(name), 32 * SIZE)
    os.kill(target.pid, signal.SIGSTOP)
    monkeypatch.setattr(mooncake, "WRITE_TIMEOUT_S", 0.2)
    started = time.monotonic()
    with pytest.raises(TransportError, match="timed out"):
        window.push(0, 32 * SIZE)
    assert time.monotonic() - started < 2
    window.close()


@pytest.mark.parametrize("name", ["mooncake"], indirect=True)
def test_process_that_reuses_a_name_is_reached_with_the_next_window(name: str, target: Target) -> None:
    source = transport.choose(name, "127.0.0.1")
    window = target.take(source)
    window.push(0, SIZE)
    target.tell("close")
    where, address, _ = target.ask("take", window.descriptor, SIZE).split()
    with pytest.raises(TransportError, match="another process"):
        window.accepted(f"{where} {address} {secrets.token_hex(8)}")
    window.close()
    after = target.take(source)
    assert after._engine is not window._engine  # type: ignore[attr-defined]
    after.bytes[:] = 3
    after.push(0, SIZE)
    assert target.checksum(0, SIZE) == zlib.crc32(bytes([3]) * SIZE)


@pytest.mark.parametrize("descriptor", ["", "x", "a x c", "127.0.0.1:1 0x12", "a 1 b c d", "\0" * 1000])
def test_invalid_target_descriptor_is_rejected(engine: mooncake.Mooncake, descriptor: str) -> None:
    window = engine.offer("", SIZE)
    with pytest.raises(TransportError, match="not a Mooncake window"):
        window.accepted(descriptor)
    window.close()


@pytest.mark.parametrize("host", ["127.0.0.1:1", "no.such.host.invalid:17", "nonsense"])
def test_unknown_target_raises_an_error(engine: mooncake.Mooncake, host: str) -> None:
    window = engine.offer("", SIZE)
    with pytest.raises(TransportError, match="cannot reach"):
        window.accepted(f"{host} 100000 {secrets.token_hex(8)}")
    window.close()


SOURCE = PROGRAMS / "transfer_source.py"


@pytest.mark.parametrize("name", ["mooncake"], indirect=True)
@pytest.mark.parametrize("host", ["127.0.0.1", "localhost", "::1", "[::1]"])
def test_ipv4_and_ipv6_hosts_are_reachable(name: str, host: str) -> None:
    if ":" in host and not has_ipv6():
        pytest.skip("this machine has no IPv6")
    target = Target(name, host)
    command = [sys.executable, SOURCE, host, str(SIZE), *target.ask("take", name, SIZE).split()]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    assert target.checksum(0, SIZE) == zlib.crc32(bytes([7]) * SIZE)
    target.kill()


def test_a_store_on_all_ipv6_addresses_takes_ipv4_peers_too(monkeypatch: pytest.MonkeyPatch) -> None:
    """A pod with ``--host ::`` may have siblings that reach it by IPv4."""
    if not has_ipv6():
        pytest.skip("this machine has no IPv6")
    monkeypatch.setenv(keys.ENVIRONMENT, keys.generate())
    network = Network(keys.load(None))
    port = network.bind("::")
    store = network.listen(port, SIZE)
    try:
        for number in (urlsplit(port.endpoint).port, *network.listen_on_extra_ports(store, port)):
            for host in ("127.0.0.1", "::1"):
                socket.create_connection((host, number), timeout=10).close()
    finally:
        store.close(linger=0)
        network.close()


def has_ipv6() -> bool:
    try:
        with socket.create_server(("::1", 0), family=socket.AF_INET6):
            return True
    except OSError:
        return False


@pytest.mark.parametrize(
    ("host", "families", "expected"),
    [
        ("192.0.2.1", [socket.AF_INET], None),
        ("2001:db8::1", [socket.AF_INET6], "1"),
        ("[2001:db8::1]", [socket.AF_INET6], "1"),
        ("only-new", [socket.AF_INET6, socket.AF_INET6], "1"),
        ("has-both", [socket.AF_INET6, socket.AF_INET], None),
        ("unknown", [], None),
    ],
)
def test_mooncake_is_configured_for_ipv6_before_it_is_loaded(
    host: str, families: list[int], expected: str | None, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Mooncake selects the address family once, when it is loaded."""

    def look_up(name: str, *_: object, **__: object) -> list[tuple[int, str]]:
        assert "[" not in name
        if not families:
            raise socket.gaierror
        return [(family, "") for family in families]

    (tmp_path / "mooncake").mkdir()
    (tmp_path / "mooncake" / "__init__.py").touch()
    (tmp_path / "mooncake" / "engine.py").write_text("import os; seen = os.environ.get('MC_USE_IPV6')")
    for module in ("mooncake", "mooncake.engine"):
        monkeypatch.setitem(sys.modules, module, None)  # undone after the test, together with what is imported now
        del sys.modules[module]
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(mooncake.os, "environ", {})
    monkeypatch.setattr(mooncake.socket, "getaddrinfo", look_up)
    assert mooncake.load(host).seen == expected


@pytest.mark.parametrize(
    ("given", "fits"),
    [
        ({}, True),
        ({"MIN_RPC": "20000", "MAX_RPC": "20100"}, True),
        ({"MIN_PRC": "20000", "MAX_PRC": "20100"}, True),
        ({"MIN_RPC": "61000", "MAX_RPC": "61100"}, True),
        ({"MIN_RPC": "40000", "MAX_RPC": "40100"}, False),
        ({"MIN_RPC": "20100", "MAX_RPC": "20000"}, False),
        ({"MIN_PRC": "40000", "MAX_PRC": "40100"}, False),
        ({"MIN_RPC": "32700", "MAX_RPC": "32768"}, False),
        ({"MIN_RPC": "60999", "MAX_RPC": "61100"}, False),
        ({"MIN_RPC": "30000", "MAX_RPC": "62000"}, True),
        ({"MIN_RPC": "20000"}, False),
        ({"MIN_RPC": "many"}, False),
        ({"MIN_RPC": "1000"}, False),
    ],
)
def test_ports_that_mooncake_ignores_are_refused(
    given: dict[str, str], fits: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise Mooncake would listen on ports that the operator has not firewalled."""
    monkeypatch.setattr(mooncake.os, "environ", {f"MC_{name}_PORT": port for name, port in given.items()})
    monkeypatch.setitem(sys.modules, "mooncake", SimpleNamespace(engine="its module"))
    if fits:
        assert mooncake.load() == "its module"
        return
    with pytest.raises(TransportError, match=f"{next(iter(given.values()))}.* Mooncake ignores these ports"):
        mooncake.load()


def test_windows_are_reused_and_bounded(engine: mooncake.Mooncake, monkeypatch: pytest.MonkeyPatch) -> None:
    size = 3 * SIZE
    taken = [engine.take("mooncake", size) for _ in range(3)]
    outgoing = engine.offer("", size)
    descriptors = {window.descriptor for window in taken}
    assert len(descriptors) == 3
    for window in taken:
        window.close()
    monkeypatch.setattr(mooncake, "MAX_WINDOWS_BYTES", sum(map(len, engine._engine.incoming._buffers)))
    again = [engine.take("mooncake", size) for _ in range(3)]
    assert {window.descriptor for window in again} == descriptors
    # Send buffers are never receive windows, where late writes could land.
    assert outgoing.bytes.ctypes.data not in [window.bytes.ctypes.data for window in again]
    for bad in (size, 0, -1, 2**62):
        with pytest.raises(TransportError, match="no window of"):
            engine.take("mooncake", bad)
    for window in (*again, outgoing):
        window.close()


@pytest.mark.parametrize(
    ("cause", "source"),
    [
        ("No module named 'mooncake'", None),
        ("libibverbs.so.1: cannot open", "raise ImportError('libibverbs.so.1: cannot open shared object file')"),
    ],
)
def test_missing_mooncake_package_or_libraries_are_reported_at_launch(
    tmp_path, monkeypatch: pytest.MonkeyPatch, cause: str, source: str | None
) -> None:
    for module in [name for name in sys.modules if name.partition(".")[0] == "mooncake"]:
        monkeypatch.delitem(sys.modules, module)
    if source is None:
        monkeypatch.setitem(sys.modules, "mooncake", None)
        cause = "import of mooncake halted"
    else:
        (tmp_path / "mooncake").mkdir()
        (tmp_path / "mooncake" / "__init__.py").touch()
        (tmp_path / "mooncake" / "engine.py").write_text(source)
        monkeypatch.syspath_prepend(str(tmp_path))
    with pytest.raises(prepare.LaunchRefusedError) as refused:
        prepare.prepare(
            Paths(str(tmp_path)),
            "0" * 8,
            KevlarArgs(shadow_transport="mooncake"),
            [],
            plugins=preparation.plugins(KevlarArgs()),
        )
    message = str(refused.value)
    assert message.startswith("--shadow-transport mooncake: ") and cause in message
    assert "pip install 'sglang-kevlar[mooncake]'" in message and "apt-get install ibverbs" in message
    monkeypatch.undo()


@pytest.mark.usefixtures("engine")
def test_system_zstd_still_works_after_mooncake_is_loaded() -> None:
    """Weight deltas are decompressed with that library."""
    command = [sys.executable, PROGRAMS / "zstd_after_mooncake.py"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr
    assert 0 < int(done.stdout) < 50
