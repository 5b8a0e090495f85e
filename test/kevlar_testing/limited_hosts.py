"""Makes this process, and those that it starts, behave as on a host that lacks something.

`command_prefix` does that for a new program, in which only the seccomp filters remain.
"""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import signal
import socket
import struct
import sys

_PIDFD_CALLS = (424, 434, 438)
_MADVISE, _MEMFD_CREATE, _PRCTL = {"x86_64": (28, 319, 157), "aarch64": (233, 279, 167)}[platform.machine()]
_MADV_REMOVE = 9
_SO_PEERCRED = 17
_PR_SET_CHILD_SUBREAPER = 36
#: offsets in ``struct seccomp_data``
_CALL_NUMBER, _FIRST_ARGUMENT, _THIRD_ARGUMENT = 0, 16, 32
_BPF_LOAD, _BPF_JUMP_IF_EQUAL, _BPF_RETURN = 0x20, 0x15, 0x06
_RETURN_ERRNO, _RETURN_ALLOW = 0x0005_0000, 0x7FFF_0000
_PR_SET_SECCOMP, _PR_SET_NO_NEW_PRIVS, _MODE_FILTER = 22, 38, 2


def _refuse(conditions: dict[int, int], code: int) -> None:
    """Fail each system call that has these values at these offsets, in the calling thread and all that it starts."""
    instruction = struct.Struct("HBBI")
    program = [instruction.pack(_BPF_RETURN, 0, 0, _RETURN_ERRNO | code)]
    for offset, value in conditions.items():
        test = instruction.pack(_BPF_JUMP_IF_EQUAL, 0, len(program), value)
        program = [instruction.pack(_BPF_LOAD, 0, 0, offset), test, *program]
    program.append(instruction.pack(_BPF_RETURN, 0, 0, _RETURN_ALLOW))
    buffer = ctypes.create_string_buffer(b"".join(program))
    prctl = ctypes.CDLL(None).prctl
    assert prctl(_PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0) == 0
    assert prctl(_PR_SET_SECCOMP, _MODE_FILTER, struct.pack("HP", len(program), ctypes.addressof(buffer)), 0, 0) == 0


def old_kernel(code: int = errno.ENOSYS) -> None:
    for number in _PIDFD_CALLS:
        _refuse({_CALL_NUMBER: number}, code)


def old_docker() -> None:
    """Its seccomp profile answers EPERM to the calls that it does not know."""
    old_kernel(errno.EPERM)


def no_memfds() -> None:
    _refuse({_CALL_NUMBER: _MEMFD_CREATE}, errno.ENOSYS)


def no_madv_remove() -> None:
    _refuse({_CALL_NUMBER: _MADVISE, _THIRD_ARGUMENT: _MADV_REMOVE}, errno.ENOSYS)


def no_subreapers() -> None:
    """The call succeeds, and does nothing."""
    _refuse({_CALL_NUMBER: _PRCTL, _FIRST_ARGUMENT: _PR_SET_CHILD_SUBREAPER}, 0)


def conda_in_gvisor() -> None:
    """Python lacks the wrappers that conda-forge's lacks, and system calls answer as in gVisor's release 20221219."""
    for module, name in (os, "pidfd_open"), (os, "memfd_create"), (os, "MFD_CLOEXEC"), (signal, "pidfd_send_signal"):
        vars(module).pop(name, None)
    old_kernel()
    no_madv_remove()
    original = socket.socket.getsockopt

    def getsockopt(connection, level, option, *size):
        if (level, option) != (socket.SOL_SOCKET, _SO_PEERCRED):
            return original(connection, level, option, *size)
        if size < (12,):
            raise OSError(errno.EINVAL, os.strerror(errno.EINVAL))
        return struct.pack("3i", os.getpid(), os.getuid(), os.getgid())

    socket.socket.getsockopt = getsockopt


def command_prefix(function: str) -> list[str]:
    return [sys.executable, "-P", __file__, function]


if __name__ == "__main__":
    globals()[sys.argv[1]]()
    os.execvp(sys.argv[2], sys.argv[2:])
