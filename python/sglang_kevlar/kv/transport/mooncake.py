"""The ``mooncake`` transport: Mooncake Transfer Engine writes directly into the target's memory, on any host.

Mooncake uses RDMA or NVLink where available, otherwise TCP. These properties of Mooncake 0.3.13 shape this module:

* A write in progress continues after the target has unregistered the memory, and overwrites whatever is there by then.
  So a window is registered once and never freed, only reused by the next session, whose checksums detect a late write.
  Send buffers are never used as receive windows, nor the reverse.
* An engine caches the metadata of a peer name (host and port) forever. It cannot write to a new process that reuses a
  name; a new engine can.
* It waits a minute for the first reply of a peer that accepts the connection, regardless of any setting.
* It reaches either IPv4 or IPv6 addresses, and decides which when its library is loaded.
* Its synchronous calls spin. Creating and destroying an engine hold the GIL, the latter for up to seconds, so an engine
  lasts as long as its process.
"""

from __future__ import annotations

import contextlib
import ctypes
import mmap
import os
import secrets
import socket
import time
from typing import Any

import numpy as np

from sglang_kevlar.core import clock
from sglang_kevlar.kv.transport.base import Incoming, Outgoing, TransportError

#: a write fails after this long without progress
STALL_TIMEOUT_S = 5
#: a write is abandoned after this long, even if it makes progress
WRITE_TIMEOUT_S = 15.0
#: total size of a process's windows, which bounds what sources can request
MAX_WINDOWS_BYTES = 4 << 30
#: determines when a write is first polled
_ASSUMED_BYTES_PER_S = 4e9
#: minimum and maximum; within them, the interval is a tenth of the time that the write has taken so far
_POLL_INTERVAL_RANGE_S = (5e-5, 5e-3)

_ENVIRONMENT = {
    "MC_LOG_LEVEL": "ERROR",
    "MC_TCP_PROGRESS_TIMEOUT_SEC": str(STALL_TIMEOUT_S),
    "MC_TCP_STATUS_TIMEOUT_SEC": str(STALL_TIMEOUT_S),
    "MC_SLICE_TIMEOUT": str(STALL_TIMEOUT_S),
}
#: Mooncake treats any value as true
_IPV6 = {"MC_USE_IPV6": "1"}
#: what `transfer_submit_write` returns instead of a batch id
_NOT_SUBMITTED = (0, -1, 2**64 - 1)
#: Mooncake's default range of listening ports, and the values that it accepts for either end
_DEFAULT_PORTS = (15_000, 17_000)
_VALID_PORTS = (range(1024, 32_768), range(61_000, 65_536))


def load(host: str = "") -> Any:
    """Import and return Mooncake's engine module. Raises TransportError, naming what is missing.

    ``host`` is the address at which peers reach this process. The first call in a process selects IPv4 or IPv6.
    """
    _check_ports()
    for name, value in {**_ENVIRONMENT, **(_IPV6 if _only_ipv6(host) else {})}.items():
        os.environ.setdefault(name, value)
    # Mooncake's wheel bundles zstd, and also loads the system's zstd through libcurl. Loaded that way, the system's
    # library binds to functions of the other release and corrupts memory. Loaded first, it binds to its own.
    with contextlib.suppress(OSError):
        ctypes.CDLL("libzstd.so.1")
    try:
        from mooncake import engine
    except ImportError as error:
        raise TransportError(
            f"Mooncake Transfer Engine cannot be imported: {error}. Install the package (pip install "
            "'sglang-kevlar[mooncake]', with CUDA 'sglang-kevlar[mooncake-cuda]') and the libraries that it needs "
            "(Debian: apt-get install ibverbs-providers libcurl4 libnuma1)"
        ) from None
    return engine


def _check_ports() -> None:
    """Reject port settings that Mooncake would ignore, because operators would then firewall the wrong ports."""
    ports = []
    for end, default in zip(("MIN", "MAX"), _DEFAULT_PORTS, strict=True):
        names = [f"MC_{end}_RPC_PORT", f"MC_{end}_PRC_PORT"]  # Mooncake falls back to the second name
        ports.append(next((os.environ[name] for name in names if name in os.environ), str(default)))
    first, last = (int(port) if port.isdecimal() else 0 for port in ports)
    if first > last or not all(any(port in accepted for accepted in _VALID_PORTS) for port in (first, last)):
        raise TransportError(
            f"MC_MIN_RPC_PORT {ports[0]}, MC_MAX_RPC_PORT {ports[1]}: Mooncake ignores these ports, and listens at "
            f"{_DEFAULT_PORTS[0]} to {_DEFAULT_PORTS[1]}. Each must be 1024 to 32767 or 61000 to 65535, the first "
            "not above the second"
        )


def _only_ipv6(host: str) -> bool:
    """Whether ``host`` is an IPv6 address, or a name that resolves to IPv6 only."""
    try:
        found = socket.getaddrinfo(host.strip("[]"), None, type=socket.SOCK_STREAM) if host else []
    except OSError:
        return False  # Mooncake will report the error
    return {family for family, *_ in found} == {socket.AF_INET6}


class Mooncake:
    name = "mooncake"
    #: any host that reaches Mooncake's ports can write
    authentic = False
    push_bytes = 8 << 20

    def __init__(self, host: str) -> None:
        self._host = host
        self._engine = self._sending = _Engine(host)
        #: distinguishes this process from an earlier one with the same name
        self._identity = secrets.token_hex(8)
        #: never destroyed: that takes seconds, and frees memory that a late write may still target
        self._replaced: list[_Engine] = []
        #: for each peer name, the identity of the process that had the name at the first write
        self._known: dict[str, str] = {}

    def offer(self, name: str, size: int) -> OutgoingWindow:
        return OutgoingWindow(self, self._sending, self._sending.outgoing.take(size))

    def take(self, descriptor: str, size: int) -> IncomingWindow:
        if descriptor != OutgoingWindow.descriptor:
            raise TransportError("the source does not use Mooncake")
        return IncomingWindow(self._engine, self._identity, self._engine.incoming.take(size))

    def check_name(self, name: str, identity: str) -> None:
        """Raises TransportError if another process had this name before. The next window uses a new engine."""
        if self._known.setdefault(name, identity) != identity:
            self._known = {}
            self._replaced.append(self._sending)
            self._sending = _Engine(self._host)
            raise TransportError(f"{name} was another process before: Mooncake needs a new engine for it")


class _Engine:
    def __init__(self, host: str) -> None:
        self.calls = load(host).TransferEngine()
        # Mooncake detects by itself which transports exist besides TCP.
        if self.calls.initialize(host, "P2PHANDSHAKE", "rdma", "") != 0:
            raise TransportError("Mooncake Transfer Engine failed to start; see its message above")
        self.name = f"{host}:{self.calls.get_rpc_port()}"
        self.outgoing = _Memory(self)
        self.incoming = _Memory(self)


class _Memory:
    """An engine's send or receive buffers, registered on first use and never freed."""

    def __init__(self, engine: _Engine) -> None:
        self._engine = engine
        #: all buffers, so that none is garbage collected if its window is not closed
        self._buffers: list[np.ndarray] = []
        #: buffers that no window uses
        self.free: list[np.ndarray] = []

    def take(self, size: int) -> np.ndarray:
        """uint8 (size,). Raises TransportError."""
        for position, buffer in enumerate(self.free):
            if len(buffer) == size:
                return self.free.pop(position)
        total = sum(map(len, self._buffers))
        if not 0 < size <= MAX_WINDOWS_BYTES - total:
            raise TransportError(f"no window of {size} bytes: {total} of {MAX_WINDOWS_BYTES} are taken")
        try:
            buffer = np.frombuffer(mmap.mmap(-1, size), dtype=np.uint8)
        except OSError as error:
            raise TransportError(f"no window of {size} bytes: {error}") from None
        # The call that registers a single buffer would hold the GIL.
        if self._engine.calls.batch_register_memory([buffer.ctypes.data], [size]) != 0:
            raise TransportError(f"Mooncake cannot register {size} bytes of memory; its message is above")
        self._buffers.append(buffer)
        return buffer


class OutgoingWindow(Outgoing):
    descriptor = "mooncake"

    def __init__(self, transport: Mooncake, engine: _Engine, buffer: np.ndarray) -> None:
        super().__init__(buffer)
        self._transport = transport
        self._engine = engine
        self._target = ""
        self._address = 0

    def accepted(self, descriptor: str) -> None:
        try:
            self._target, address, identity = descriptor.split()
            self._address = int(address, 16)
        except ValueError:
            raise TransportError(f"{descriptor[:100]!r} is not a Mooncake window") from None
        self._transport.check_name(self._target, identity)
        # Make the first contact now, while the target is known to respond: with a stopped target it would block for up
        # to a minute. This also avoids packing KV for an unreachable target.
        self.push(0, 1)

    def push(self, offset: int, size: int) -> None:
        calls = self._engine.calls
        started = clock.monotonic()
        source = self.bytes.ctypes.data + offset
        number = calls.transfer_submit_write(self._target, source, self._address + offset, size)
        if number in _NOT_SUBMITTED:
            raise TransportError(f"Mooncake cannot reach {self._target}")
        pause = size / _ASSUMED_BYTES_PER_S
        while (status := calls.transfer_check_status(number)) == 0:
            time.sleep(pause)
            elapsed = clock.monotonic() - started
            if elapsed > WRITE_TIMEOUT_S:
                raise TransportError(f"Mooncake's write to {self._target} timed out")
            pause = min(max(elapsed / 10, _POLL_INTERVAL_RANGE_S[0]), _POLL_INTERVAL_RANGE_S[1])
        if status != 1:
            raise TransportError(f"Mooncake's write to {self._target} failed")

    def close(self) -> None:
        self._engine.outgoing.free.append(self.bytes)
        super().close()


class IncomingWindow(Incoming):
    def __init__(self, engine: _Engine, identity: str, buffer: np.ndarray) -> None:
        super().__init__(buffer, f"{engine.name} {buffer.ctypes.data:x} {identity}")
        self._engine = engine

    def close(self) -> None:
        self._engine.incoming.free.append(self.bytes)
        super().close()
