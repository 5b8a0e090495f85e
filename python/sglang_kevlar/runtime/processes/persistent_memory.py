"""Memory that outlives the processes which use it, because this one holds it.

Others open a file in memory by its path in ``/proc``. That does not work with memory on a GPU, which exists as long as
anybody has its descriptor. So `DescriptorKeeper` has such descriptors, and they travel over a socket.
"""

from __future__ import annotations

import array
import contextlib
import glob
import json
import os
import socket
from collections.abc import Iterable, Iterator


def create(directory: str, names: Iterable[str]) -> list[int]:
    """Make empty files in memory, each with a link in ``directory`` by which other processes of this user open it.

    Returns the descriptors. When they are closed, as at the end of this process, a file exists as long as others use
    it. Unlike files in /dev/shm, these are not limited by the size of that, which is 64 MB in many containers.
    """
    os.makedirs(directory, mode=0o700, exist_ok=True)
    descriptors = []
    for name in names:
        descriptor = os.memfd_create(f"kevlar {name}", os.MFD_CLOEXEC)
        os.symlink(f"/proc/{os.getpid()}/fd/{descriptor}", f"{directory}/{name}")
        descriptors.append(descriptor)
    return descriptors


# --- descriptors

#: a name with its size
_LONGEST = 4096
#: seconds that the keeper has to answer
_PATIENCE = 10.0


class DescriptorKeeper:
    """Keeps file descriptors for processes that come and go. Its own process outlives them, and has a loop."""

    def __init__(self, path: str) -> None:
        """``path``: where `keep`, `find` and `drop` reach it."""
        self._kept: dict[str, tuple[int, int]] = {}
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
        self._socket.bind(path)
        os.chmod(path, 0o600)
        # NVIDIA's driver frees all memory of a GPU when no process has the device open, as between two ranks.
        self._devices = list(_opened(glob.glob("/dev/nvidia[0-9]*")))

    def fileno(self) -> int:
        return self._socket.fileno()

    def answer(self) -> None:
        """One message, which has arrived."""
        try:
            text, descriptors, _, sender = socket.recv_fds(self._socket, _LONGEST, 1)
        except OSError:
            return  # it was another reader's, or this process can open no more files
        try:
            what, name, size = json.loads(text)
            if what == "find":
                self._send(sender, *self._kept.get(name, (-1, 0)))
                return
            if what == "keep" and not descriptors:
                self._send(sender, -1, 0)  # the kernel had no room for one more descriptor
                return
            for old in [kept for kept in self._kept if kept == name or (what == "drop" and kept.startswith(name))]:
                os.close(self._kept.pop(old)[0])
            if what == "keep":
                self._kept[name] = descriptors.pop(), size
            self._send(sender, -1, 1)
        except (ValueError, TypeError):
            pass  # whoever sent that waits in vain
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

    def _send(self, receiver: object, descriptor: int, size: int) -> None:
        """What does not arrive was for a process that has ended."""
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", [descriptor]))] if descriptor >= 0 else []
        with contextlib.suppress(OSError):
            self._socket.sendmsg([json.dumps(size).encode()], rights, 0, receiver)  # type: ignore[arg-type]


def _opened(devices: Iterable[str]) -> Iterator[int]:
    for device in devices:
        with contextlib.suppress(OSError):  # one that this container may not use
            yield os.open(device, os.O_RDWR | os.O_CLOEXEC)


def keep(path: str, name: str, size: int, descriptor: int) -> None:
    """Let the keeper have it under this name, in place of an earlier one. Raises OSError if it is not kept."""
    size, _ = _ask(path, ("keep", name, size), [descriptor])
    if not size:
        raise OSError(f"the launcher can keep no more descriptors, and has none for {name}")


def find(path: str, name: str) -> tuple[int, int] | None:
    """The descriptor, which the caller closes, and the size. None if nobody has left anything under this name."""
    size, descriptors = _ask(path, ("find", name, 0))
    return (descriptors[0], size) if descriptors else None


def drop(path: str, prefix: str) -> None:
    """The keeper closes all whose names begin so."""
    _ask(path, ("drop", prefix, 0))


def _ask(path: str, message: tuple[str, str, int], descriptors: list[int] | None = None) -> tuple[int, list[int]]:
    """Raises OSError if nobody answers."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as line:
        line.bind("")  # the kernel gives it a name, to which the answer goes
        line.settimeout(_PATIENCE)
        line.connect(path)
        socket.send_fds(line, [json.dumps(message).encode()], descriptors or [])
        text, received, _, _ = socket.recv_fds(line, _LONGEST, 1)
    return json.loads(text), received
