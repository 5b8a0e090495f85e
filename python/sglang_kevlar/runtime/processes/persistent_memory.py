"""Memory that outlives the processes that use it, because the launcher holds it open.

Other processes open a memfd by its path in ``/proc``. That does not work for GPU memory, which exists as long as some
process holds its descriptor. So `DescriptorKeeper` holds those descriptors, and passes them over a socket.
"""

from __future__ import annotations

import array
import contextlib
import glob
import json
import os
import socket
from collections.abc import Iterable, Iterator

from sglang_kevlar.runtime.processes import linux


def create(directory: str, names: Iterable[str]) -> list[int]:
    """Create empty memfds, each with a symlink in ``directory`` through which this user's processes open it.

    Returns the descriptors. After they are closed, as when this process exits, a file exists as long as others use it.
    Unlike files in /dev/shm, memfds are not limited by that mount's size, which is 64 MB in many containers.
    """
    os.makedirs(directory, mode=0o700, exist_ok=True)
    descriptors = []
    for name in names:
        descriptor = linux.memory_file(f"kevlar {name}")
        os.symlink(f"/proc/{os.getpid()}/fd/{descriptor}", f"{directory}/{name}")
        descriptors.append(descriptor)
    return descriptors


# --- descriptors

#: the longest message: an operation, a name and a size
_MAX_MESSAGE_BYTES = 4096
#: how long the keeper has to reply
_REPLY_TIMEOUT_S = 10.0


class DescriptorKeeper:
    """Holds file descriptors for short-lived processes. It runs in the loop of a process that outlives them."""

    def __init__(self, path: str) -> None:
        """``path``: the socket at which `keep`, `find` and `drop` reach the keeper."""
        self._descriptors: dict[str, tuple[int, int]] = {}
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK)
        self._socket.bind(path)
        os.chmod(path, 0o600)
        # NVIDIA's driver frees all memory of a GPU when no process has the device open, as during a rank's restart.
        self._devices = list(_opened(glob.glob("/dev/nvidia[0-9]*")))

    def fileno(self) -> int:
        return self._socket.fileno()

    def handle_request(self) -> None:
        """Handle one message. Call this when the socket is readable."""
        try:
            text, descriptors, _, sender = socket.recv_fds(self._socket, _MAX_MESSAGE_BYTES, 1)
        except OSError:
            return  # another reader got the message, or descriptors have run out
        try:
            what, name, size = json.loads(text)
            if what == "find":
                self._send(sender, *self._descriptors.get(name, (-1, 0)))
                return
            if what == "keep" and not descriptors:
                self._send(sender, -1, 0)  # the kernel could not pass another descriptor
                return
            for old in [
                held for held in self._descriptors if held == name or (what == "drop" and held.startswith(name))
            ]:
                os.close(self._descriptors.pop(old)[0])
            if what == "keep":
                self._descriptors[name] = descriptors.pop(), size
            self._send(sender, -1, 1)
        except (ValueError, TypeError):
            pass  # a malformed message gets no reply
        finally:
            for descriptor in descriptors:
                os.close(descriptor)

    def _send(self, receiver: object, descriptor: int, size: int) -> None:
        """Send a reply. It only fails if the receiver has exited."""
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", [descriptor]))] if descriptor >= 0 else []
        with contextlib.suppress(OSError):
            self._socket.sendmsg([json.dumps(size).encode()], rights, 0, receiver)  # type: ignore[arg-type]


def _opened(devices: Iterable[str]) -> Iterator[int]:
    for device in devices:
        with contextlib.suppress(OSError):  # a device that this container may not use
            yield os.open(device, os.O_RDWR | os.O_CLOEXEC)


def keep(path: str, name: str, size: int, descriptor: int) -> None:
    """Store the descriptor under this name, replacing an earlier one. Raises OSError if the keeper cannot hold it."""
    size, _ = _ask(path, ("keep", name, size), [descriptor])
    if not size:
        raise OSError(f"the launcher can keep no more descriptors, and has none for {name}")


def find(path: str, name: str) -> tuple[int, int] | None:
    """The descriptor, which the caller closes, and the size. None if nothing is stored under this name."""
    size, descriptors = _ask(path, ("find", name, 0))
    return (descriptors[0], size) if descriptors else None


def drop(path: str, prefix: str) -> None:
    """Make the keeper close all descriptors whose names begin with ``prefix``."""
    _ask(path, ("drop", prefix, 0))


def _ask(path: str, message: tuple[str, str, int], descriptors: list[int] | None = None) -> tuple[int, list[int]]:
    """Raises OSError if the keeper does not reply."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as client:
        client.bind("")  # the kernel picks an address for the reply
        client.settimeout(_REPLY_TIMEOUT_S)
        client.connect(path)
        socket.send_fds(client, [json.dumps(message).encode()], descriptors or [])
        text, received, _, _ = socket.recv_fds(client, _MAX_MESSAGE_BYTES, 1)
    return json.loads(text), received
