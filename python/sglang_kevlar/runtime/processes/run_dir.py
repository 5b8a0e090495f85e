"""The private run directory. A launch creates it, holds its lock, and removes it.

The lock shows whether the launcher is alive, because the kernel releases it however the launcher exits. The lock file
contains the launch id, which is part of the names of that launch's shared memory. If a launcher crashes, its janitor or
a later launch removes the directory.
"""

from __future__ import annotations

import contextlib
import fcntl
import glob
import os
import re
import secrets
import shutil
import socket
import stat
import tempfile
import time

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.core import clock
from sglang_kevlar.runtime.processes.linux import identify
from sglang_kevlar.runtime.processes.process import kill_recorded, recorded

#: longest path of a unix socket: sun_path of unix(7) without its last zero
MAX_SOCKET_PATH_BYTES = 107
#: how long to wait while the janitor of the previous launch still cleans a run directory
_HANDOVER_TIMEOUT_S = 15.0
#: where the default run directory goes if it would not work in $TMPDIR
_FALLBACK_BASES = ("/tmp", "/var/tmp", "/dev/shm")
#: how the name of a weight cache daemon's process begins
DAEMON_ROLE = "daemon"
_LAUNCH_ID = re.compile("[0-9a-f]{8}")


class RunDirError(Exception):
    """The run directory cannot be used. The message tells the operator why."""


class RunDir:
    """A run directory whose lock we hold. `create` makes one."""

    def __init__(self, path: str, launch_id: str, lock: int) -> None:
        self.path = path
        self.launch_id = launch_id
        self._lock = lock
        # Many systems remove temporary files that were unused for some days, but restarting groups read these files
        # again. systemd-tmpfiles skips a directory that is itself locked.
        self._directory = os.open(path, os.O_RDONLY)
        with contextlib.suppress(OSError):  # not every file system has such locks
            fcntl.flock(self._directory, fcntl.LOCK_EX | fcntl.LOCK_NB)

    def remove(self) -> None:
        """Kill recorded processes that still run, remove all files, and release the lock."""
        _clean(self.path, self.launch_id)
        os.close(self._directory)
        os.close(self._lock)


def create(override: str | None, groups: int) -> RunDir:
    """Remove the run directories of dead launches, and make a new one with mode 0700.

    ``override``: use this path in place of a new one under a temporary directory. What a dead launch has left there
    is removed. Raises RunDirError.
    """
    launch_id = secrets.token_hex(4)
    name = f"{_prefix()}{launch_id}"
    base = _choose_base(name, groups)
    sweep(base)
    path = os.path.abspath(override) if override is not None else f"{base}/{name}"
    _check_length(path, groups)
    deadline = clock.monotonic() + _HANDOVER_TIMEOUT_S
    while clock.monotonic() < deadline:
        run_dir = _claim(path, launch_id)
        if run_dir is not None:
            return run_dir
        time.sleep(0.05)
    raise RunDirError(f"run directory {path} is in use by another launch")


def check(override: str, groups: int) -> None:
    """Raise the RunDirError that `create` would raise for any user and at any time. Changes nothing."""
    path = os.path.abspath(override)
    _check_length(path, groups)
    if os.path.isfile(path):
        raise RunDirError(f"run directory {path} is not a directory")
    with contextlib.suppress(OSError):
        _check_content(path)


def _choose_base(name: str, groups: int) -> str:
    """The first temporary directory in which a run directory of this name works, or else $TMPDIR."""
    for base in (tempfile.gettempdir(), *_FALLBACK_BASES):
        if _excess_length(f"{base}/{name}", groups) <= 0 and _supports_run_dir(base):
            return base
    return tempfile.gettempdir()


def _supports_run_dir(base: str) -> bool:
    """A batch job's $TMPDIR may be on a shared file system without sockets, symbolic links or locks."""
    try:
        with tempfile.TemporaryDirectory(dir=base) as trial, socket.socket(socket.AF_UNIX) as listener:
            listener.bind(f"{trial}/socket")
            os.symlink("socket", f"{trial}/link")
            with open(f"{trial}/lock", "wb") as lock:
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError:
        return False
    return True


def sweep(base: str) -> None:
    """Remove our run directories under ``base`` whose launchers are dead, and kill what is left of their processes."""
    for path in glob.glob(f"{glob.escape(base)}/{_prefix()}*"):
        if _LAUNCH_ID.fullmatch(path.rpartition("-")[2]) and _is_private(path):
            remove_dead(path)


def remove_dead(path: str, expected_launch_id: str | None = None) -> bool:
    """Remove a run directory if it is unlocked and still belongs to the expected launch. Returns whether it did."""
    # If a launch is expected, create no lock file: that launch may just be removing its directory.
    lock = _take_lock(path, create=expected_launch_id is None)
    if lock is None:
        return False
    try:
        launch_id = _launch_id(lock)
        if expected_launch_id not in (None, launch_id):
            return False
        _clean(path, launch_id)
        return True
    finally:
        os.close(lock)


def remove_after(path: str, launch_id: str) -> None:
    """Remove the run directory of a launcher that is exiting, and may hold the lock for another moment."""
    deadline = clock.monotonic() + _HANDOVER_TIMEOUT_S
    while clock.monotonic() < deadline and not remove_dead(path, launch_id):
        try:
            with open(Paths(path).lock, "rb") as lock:
                if _launch_id(lock.fileno()) != launch_id:
                    return  # the next launch has this directory now, and has cleaned it
        except FileNotFoundError:
            return
        time.sleep(0.02)


def remove_shared_memory(launch_id: str, infix: str = "") -> None:
    """Remove this launch's shared memory: SGLang's load snapshots, semaphores, and so on."""
    if _LAUNCH_ID.fullmatch(launch_id):
        for pattern in ("/dev/shm/*", f"{glob.escape(tempfile.gettempdir())}/sglang_load_collector_*"):
            for file in glob.glob(f"{pattern}kevlar-{launch_id}{infix}*"):
                _unlink(file)


def end_recorded(paths: Paths, prefix: str = "") -> bool:
    """Kill recorded processes, and remove the shared memory that SGLang and PyTorch name after their pids.

    SGLang's is 25 MB per tensor-parallel group. Python's resource tracker removes it, unless the tracker was killed
    too. PyTorch's counts the references to the tensors that a weight cache daemon has shared. It is removed for daemons
    only, because a trainer in another container may have the same /dev/shm and the same pids.
    """
    gone = kill_recorded(paths.processes, prefix)
    for pattern, role in (("sgl_shm_*_{}_*", ""), ("torch_{}_*", f".{DAEMON_ROLE}")):
        for process in recorded(paths.processes, prefix, role):
            if identify(process.pid) is None:
                for file in glob.glob(f"/dev/shm/{pattern.format(process.pid)}"):
                    _unlink(file)
    return gone


def _prefix() -> str:
    return f"kevlar-{os.getuid()}-"


def _clean(path: str, launch_id: str) -> None:
    _clean_but_lock(path, launch_id)
    # Remove the lock file last: a concurrent launch would refuse a directory with files but no lock as foreign. If that
    # launch has created a new lock file by now, the directory stays.
    _unlink(Paths(path).lock)
    with contextlib.suppress(OSError):
        os.rmdir(path)


def _excess_length(path: str, groups: int) -> int:
    # The longest file name is that of a socket in weights/rank/transfer.py.
    longest = Paths(path).channel(max(0, groups - 1), 9_999_999, "weights99.12345678").removeprefix("ipc://")
    return len(os.fsencode(longest)) - MAX_SOCKET_PATH_BYTES


def _check_length(path: str, groups: int) -> None:
    excess = _excess_length(path, groups)
    if excess > 0:
        raise RunDirError(
            f"run directory {path} is {excess} characters too long: unix sockets in it are limited to "
            f"{MAX_SOCKET_PATH_BYTES} characters; give --run-dir a shorter path"
        )


def _check_content(path: str) -> None:
    entries = os.listdir(path)
    if entries and "lock" not in entries:
        raise RunDirError(f"run directory {path} holds files that are not ours") from None


def _claim(path: str, launch_id: str) -> RunDir | None:
    """Make or take over the directory. None: another process holds its lock, or is just removing it."""
    try:
        os.mkdir(path, 0o700)
    except FileExistsError:
        if not _is_private(path):
            raise RunDirError(f"run directory {path} is not a directory of this user") from None
        _check_content(path)
    except OSError as error:
        raise RunDirError(f"cannot create the run directory: {error}") from error
    lock = _take_lock(path)
    if lock is None:
        return None
    previous = _launch_id(lock)
    if previous:
        _clean_but_lock(path, previous)
    os.chmod(path, 0o700)
    os.ftruncate(lock, 0)
    os.pwrite(lock, launch_id.encode(), 0)
    return RunDir(path, launch_id, lock)


def _clean_but_lock(path: str, launch_id: str) -> None:
    end_recorded(Paths(path))
    remove_shared_memory(launch_id)
    with contextlib.suppress(FileNotFoundError):  # another process has removed the directory
        for entry in os.scandir(path):
            if entry.is_dir(follow_symlinks=False):
                shutil.rmtree(entry.path, ignore_errors=True)
            elif entry.name != "lock":
                _unlink(entry.path)


def _take_lock(path: str, create: bool = True) -> int | None:
    """The lock file, locked; None if another process holds the lock, or has just removed the directory."""
    name = Paths(path).lock
    try:
        lock = os.open(name, os.O_RDWR | os.O_NOFOLLOW | (os.O_CREAT if create else 0), 0o600)
    except (FileNotFoundError, NotADirectoryError):
        return None
    try:
        fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        if os.stat(name).st_ino == os.fstat(lock).st_ino:
            return lock
    except (BlockingIOError, FileNotFoundError):
        pass
    os.close(lock)
    return None


def _launch_id(lock: int) -> str:
    return os.pread(lock, 64, 0).decode("ascii", "replace")


def _is_private(path: str) -> bool:
    """Whether this is a real directory of this user. Other users can write to the temporary directory, too."""
    try:
        status = os.lstat(path)
    except FileNotFoundError:
        return False
    return stat.S_ISDIR(status.st_mode) and status.st_uid == os.getuid()


def _unlink(path: str) -> None:
    with contextlib.suppress(OSError):
        os.unlink(path)
