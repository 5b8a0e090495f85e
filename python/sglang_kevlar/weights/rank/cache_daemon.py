"""Lets ranks use SGLang's weight cache daemon across restarts: an operator's, or our own (`weights.daemons`).

There is one daemon per device, and it keeps running when a group crashes. So a starting rank maps its weights from the
daemon instead of loading them, and a spare rank takes no memory for weights. SGLang decides which rank attaches to
which daemon, and checks that the weights fit (``srt/weight_cache``). This module adds two things: a rank waits for
a restarting daemon, and exits at once when its daemon crashes.
"""

from __future__ import annotations

import logging
import os
import socket
import threading
import time
from pathlib import Path
from typing import Any, NamedTuple

from sglang.srt.arg_groups.overrides import declare_resolution
from sglang.srt.platforms import current_platform
from sglang.srt.weight_cache.protocol import get_socket_path, recv_msg, send_msg

from sglang_kevlar.config.files import read_json_if_exists
from sglang_kevlar.config.plan import EXIT_WEIGHTS_GONE, Paths
from sglang_kevlar.core import clock
from sglang_kevlar.runtime.processes import linux
from sglang_kevlar.upstream.adapter import kv_api
from sglang_kevlar.weights.daemons.record import DaemonRecord

logger = logging.getLogger(__name__)

#: how long a daemon has to reply, and the interval between attempts to reach one
_REPLY_TIMEOUT_S, _POLL_INTERVAL_S = 5.0, 0.2
#: how long a supervised daemon that has loaded may stay silent, before the start fails and it is replaced
_SILENCE_TIMEOUT_S = 60.0
#: the interval between log lines while a rank waits for its daemon
_LOG_INTERVAL_S = 30.0
#: how long an exiting rank waits for its last log line, in case the log is blocked
_LAST_LOG_TIMEOUT_S = 0.1

#: the pids of the watched daemons; this process exits when one of them does
_watched: set[int] = set()
#: the daemon whose weights this process has mapped last
last_mapped: linux.ProcessId | None = None


class Supervised(NamedTuple):
    """The daemon that the supervisor has started for this rank."""

    weights_id: str
    #: for how long this rank has waited for the daemon's load; 0 if it had the weights already
    waited_s: float


def attach(server_args: Any, paths: Paths, group: int, rank: int) -> Supervised | None:
    """Wait for this rank's supervised daemon, and make SGLang map its weights. None if the group has no daemons now.

    Call this before SGLang measures the free memory, to which it adds the daemon's weights. Raises TimeoutError.
    """
    began = ended = clock.monotonic()
    while (record := read_json_if_exists(paths.daemon_record(group), DaemonRecord)) and not record.weights_ids:
        time.sleep(_POLL_INTERVAL_S)
        ended = clock.monotonic()
    if record is None:
        declare_resolution(server_args, "sglang_kevlar", weight_cache_mode="off")
        return None
    path = paths.daemon_socket(group, rank)
    deadline = clock.monotonic() + _SILENCE_TIMEOUT_S
    while _daemon_at(path) is None:
        if clock.monotonic() >= deadline:
            raise TimeoutError(f"the weight cache daemon of rank {rank} has not replied for {_SILENCE_TIMEOUT_S:g} s")
        time.sleep(_POLL_INTERVAL_S)
    declare_resolution(server_args, "sglang_kevlar", weight_cache_mode="daemon", weight_cache_socket=path)
    ignore_files()
    kv_api.replace_daemon_watchdog(_end_with_daemon)
    return Supervised(record.weights_ids[rank], ended - began)


def ignore_files() -> None:
    """Leave the checkpoint's files out of SGLang's comparison of a rank with its supervised daemon. Both call this.

    The daemon serves only this group, and keeps its weights when the files are replaced or deleted.
    """
    from sglang.srt.weight_cache import config

    config._weight_files = lambda model_config: ""
    config._quant_files_hash = lambda model_config, quant_method: ""
    kv_api.name_daemon_checkpoint("the launch's")


def prepare(mapped_once: Path) -> None:
    """Change how SGLang finds an operator's daemon. Call this once, before weights are loaded.

    ``mapped_once`` is a file that exists if this rank has ever mapped its weights from a daemon. From then on, the rank
    waits until a daemon replies. (If that takes too long, the supervisor aborts the start; a spare rank waits without a
    limit.) SGLang would load the weights from disk instead. But a restarting daemon replies only after it has loaded
    the weights too, so the device would hold them twice.
    """
    loader_class, method = kv_api.daemon_lookup()
    fetch = getattr(loader_class, method)

    def fetch_again(loader: Any, model_config: Any, device_config: Any, **options: Any) -> Any:
        while True:
            waits = mapped_once.exists()
            if waits:
                _wait(loader.socket_path or get_socket_path(current_platform.get_device_uuid(device_config.gpu_id)))
            found = fetch(loader, model_config=model_config, device_config=device_config, **options)
            if found is not None or not waits:
                return found

    def end_with_daemon(loader: Any, daemon: int | None, *, fatal: bool = True) -> None:
        global last_mapped
        last_mapped = None if daemon is None else linux.identify(daemon)
        _end_with_daemon(loader, daemon, fatal=fatal)
        mapped_once.touch()

    setattr(loader_class, method, fetch_again)
    kv_api.replace_daemon_watchdog(end_with_daemon)


def holds(loaded: Any) -> bool:
    """Whether these weights (SGLang's ``LoadedModel``) belong to a daemon, and were not loaded from disk."""
    return bool(loaded.loader.preloaded_weights_bytes)


def _wait(path: str) -> None:
    next_log = clock.monotonic()
    while _daemon_at(path) is None:
        if clock.monotonic() >= next_log:
            logger.warning("Waiting for the weight cache daemon at %s, which had the weights of this rank.", path)
            next_log += _LOG_INTERVAL_S
        time.sleep(_POLL_INTERVAL_S)


def _daemon_at(path: str) -> int | None:
    """The pid, in this PID namespace, of the daemon at ``path``. None unless a daemon of this user replies."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as connection:
        connection.settimeout(_REPLY_TIMEOUT_S)
        try:
            connection.connect(path)
            pid, user = linux.peer_credentials(connection)
            if user != os.getuid():
                return None
            send_msg(connection, {"type": "ping"})
            reply = recv_msg(connection)
        except (OSError, ValueError):
            return None
    return pid if reply.get("status") == "ok" else None


def _end_with_daemon(loader: Any, daemon: int | None, *, fatal: bool = True) -> None:
    if fatal:  # otherwise the mapped weights outlive the daemon (--weight-cache-transport vmm_fd)
        _exit_with(loader.socket_path, daemon)


def _exit_with(path: str, daemon: int | None) -> None:
    """Exit as soon as the daemon exits.

    SGLang checks only every five seconds. Until then, a rank would compute with memory that may belong to another
    process. Raises RuntimeError if this process cannot watch the daemon.
    """
    seen = _daemon_at(path)
    if seen is None:
        raise RuntimeError(f"the weight cache daemon at {path} no longer responds")
    is_pid_unknown = seen == os.getpid()  # see `linux.peer_credentials`
    if daemon is None or not (daemon == seen or is_pid_unknown):
        raise RuntimeError(
            f"the weight cache daemon at {path} says that it is process {daemon}, and from here it is {seen}: its "
            "exit would not be noticed. Both must be in one PID namespace"
        )
    if daemon in _watched:
        return
    try:
        watched = linux.ProcessHandle(daemon)
    except OSError as error:
        raise RuntimeError(f"the weight cache daemon (pid {daemon}) cannot be watched: {error}") from error
    _watched.add(daemon)
    threading.Thread(target=_watch, args=(watched, daemon), name="weight-cache", daemon=True).start()
    logger.info("Mapped the weights from the weight cache daemon (pid %d).", daemon)


def _watch(watched: linux.ProcessHandle, daemon: int) -> None:
    watched.wait()
    why = f"The weight cache daemon (pid {daemon}) has exited, and this rank's weights with it; exiting too."
    log_thread = threading.Thread(target=logger.critical, args=(why,), daemon=True)
    log_thread.start()
    log_thread.join(_LAST_LOG_TIMEOUT_S)
    os._exit(EXIT_WEIGHTS_GONE)
