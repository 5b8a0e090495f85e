"""The secret with which the operator's own tools call a server or router that has no admin key.

Each process that serves HTTP holds the secret in an open file. A tool looks for the process that listens where its URL
leads, and reads the file through ``/proc``, which the kernel allows only to that process's user and to root. So no
stale file can direct a secret to whoever has the port now, and a router needs no writable folder.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import secrets
import socket
from collections.abc import Iterable, Iterator
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import psutil

from sglang_kevlar.runtime.processes import linux
from sglang_kevlar.runtime.processes.port_probe import refuse_itself

#: how the secret is recognized among a process's open files
_FILE_NAME = "sglang-kevlar-launch-secret"
_SECRET_BYTES = 32
_CONNECT_TIMEOUT_S = 2.0


def of_launch(path: str | None) -> str:
    """``path``: the file that the launch's processes share; the first of them writes it. None if there is only one."""
    new = secrets.token_hex(_SECRET_BYTES)
    if path is None:
        return new
    with open(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "r+", encoding="ascii") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        if existing := file.read():
            return existing
        file.write(new)
    return new


@contextlib.contextmanager
def offered(secret: str | None) -> Iterator[None]:
    """Let `find` return ``secret`` for the ports at which this process listens."""
    if secret is None:
        yield
        return
    with open(linux.memory_file(_FILE_NAME), "wb", buffering=0) as file:
        file.write(secret.encode())
        yield


def find(url: str) -> str | None:
    """The secret of the launch that serves ``url``. Send it directly, and never through a proxy.

    None if that launch has an admin key, runs on another host, belongs to another user, or does not listen now.
    """
    try:
        parts = urlsplit(url)
        port = parts.port or (443 if parts.scheme == "https" else 80)
        address = _local_address_reached(parts.hostname or "", port)
    except (OSError, ValueError):  # the caller's own request reports this
        return None
    if address is None:
        return None
    for process, file in _held_files():
        with contextlib.suppress(OSError, psutil.Error):  # the process has just exited
            if _listens_at(process, address, port):
                return file.read_text("ascii")
    return None


def headers_for(url: str) -> dict[str, str]:
    """The HTTP headers that carry what `find` returns."""
    secret = find(url)
    return {} if secret is None else {"Authorization": f"Bearer {secret}"}


def _local_address_reached(host: str, port: int) -> str | None:
    """The address that a client of ``host`` connects to; None if another host has it.

    A name may have several addresses, as ``localhost`` has, with another listener at each.
    """
    with socket.create_connection((host, port), _CONNECT_TIMEOUT_S) as connection:
        refuse_itself(connection)
        own, reached = connection.getsockname()[0], connection.getpeername()[0]
    return reached if reached == own or ip_address(reached).is_loopback else None


def _held_files() -> Iterator[tuple[psutil.Process, Path]]:
    """The processes that hold a secret which this user may read, each with the secret's path in ``/proc``."""
    for process in psutil.process_iter():
        with contextlib.suppress(OSError):
            for link in Path(f"/proc/{process.pid}/fd").iterdir():
                with contextlib.suppress(FileNotFoundError):  # a connection that has closed since the listing
                    if _FILE_NAME in os.readlink(link) and link.is_file():
                        yield process, link


def _listens_at(process: psutil.Process, address: str, port: int) -> bool:
    """Whether a connection to this address gets to ``process``."""
    own = _listening(process.net_connections("tcp"), port)
    if not own.isdisjoint({address, "::" if ":" in address else "0.0.0.0"}):
        return True
    # A socket at ``::`` may also take IPv4, but the kernel prefers anybody's IPv4 socket.
    return "::" in own and _listening(psutil.net_connections("tcp"), port).isdisjoint({address, "0.0.0.0"})


def _listening(connections: Iterable[Any], port: int) -> set[str]:
    return {each.laddr.ip for each in connections if each.status == psutil.CONN_LISTEN and each.laddr.port == port}
