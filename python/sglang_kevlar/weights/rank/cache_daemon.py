"""Lets ranks use the weights in upstream's weight cache daemon (``--weight-cache-mode client``) across restarts.

There is one daemon for each device, and it goes on running when a group dies. So a rank that starts maps its weights
from the daemon instead of loading them, and a spare rank takes no memory for weights. Upstream decides which rank
attaches to which daemon, and checks that the weights fit (``srt/weight_cache/ipc_loader.py``). This module adds two
things: a rank waits for a daemon that restarts, and ends at once when its daemon dies.
"""

from __future__ import annotations

import logging
import os
import select
import socket
import struct
import threading
import time
from pathlib import Path
from typing import Any

from sglang.srt.platforms import current_platform
from sglang.srt.weight_cache.protocol import get_socket_path, recv_msg, send_msg

from sglang_kevlar.config.plan import EXIT_WEIGHTS_GONE
from sglang_kevlar.upstream.adapter import kv_api

logger = logging.getLogger(__name__)

#: seconds that a daemon has to answer, and seconds between two tries to find one
_ANSWERS_WITHIN, _LOOK_EVERY = 5.0, 0.2
#: seconds between two log lines that say that a rank waits for its daemon
_SAY_EVERY = 30.0
#: A rank that ends has so many seconds to write its last log line, in case the log is blocked.
_LAST_WORDS = 0.1

#: the pids of daemons that are being watched; this process ends when one of them dies
_watched: set[int] = set()


def prepare(mapped_once: Path) -> None:
    """Change how upstream finds the daemon. To be called once, before weights are loaded.

    ``mapped_once`` is a file that exists if this rank has ever had its weights from a daemon. From then on, the rank
    waits until a daemon answers. (If that takes too long, the supervisor ends the start; a spare waits without a
    limit.) Upstream would load the weights from disk if no daemon answers. But a daemon that restarts answers only when
    it has loaded the weights, too. So the device would hold them twice.
    """
    loader_class = kv_api.weight_cache_loader()
    fetch = loader_class._fetch_from_cache

    def fetch_again(loader: Any, model_config: Any, device_config: Any) -> dict[str, Any] | None:
        while True:
            waits = mapped_once.exists()
            if waits:
                _wait(loader.socket_path or get_socket_path(current_platform.get_device_uuid(device_config.gpu_id)))
            found: dict[str, Any] | None = fetch(loader, model_config, device_config)
            if found is not None or not waits:
                return found

    def end_with_daemon(loader: Any, daemon: int | None, *, fatal: bool = True) -> None:
        if fatal:  # otherwise the mapped weights outlive the daemon (--weight-cache-transport vmm_fd)
            _end_with(loader.socket_path, daemon)
        mapped_once.touch()

    loader_class._fetch_from_cache = fetch_again
    loader_class._start_daemon_liveness_watchdog = end_with_daemon


def holds(loaded: Any) -> bool:
    """Whether these weights (upstream's ``LoadedModel``) belong to a daemon, and were not loaded from disk."""
    return bool(loaded.loader.preloaded_weights_bytes)


def _wait(path: str) -> None:
    say_at = time.monotonic()
    while _daemon_at(path) is None:
        if time.monotonic() >= say_at:
            logger.warning("Waiting for the weight cache daemon at %s, which had the weights of this rank.", path)
            say_at += _SAY_EVERY
        time.sleep(_LOOK_EVERY)


def _daemon_at(path: str) -> int | None:
    """The pid of the daemon that answers at ``path``, as this process sees it, or None if none of this user answers."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as line:
        line.settimeout(_ANSWERS_WITHIN)
        try:
            line.connect(path)
            pid, user, _ = struct.unpack("3i", line.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
            if user != os.getuid():
                return None
            send_msg(line, {"type": "ping"})
            answer = recv_msg(line)
        except (OSError, ValueError):
            return None
    return pid if answer.get("status") == "ok" else None


def _end_with(path: str, daemon: int | None) -> None:
    """End this process as soon as the daemon is dead.

    Upstream checks only every five seconds. Until then, a rank would compute with memory that may belong to another
    process. Raises RuntimeError if this process could not notice the daemon's death.
    """
    seen = _daemon_at(path)
    if seen is None:
        raise RuntimeError(f"the weight cache daemon at {path} does not answer any more")
    if daemon != seen:
        raise RuntimeError(
            f"the weight cache daemon at {path} says that it is process {daemon}, and from here it is {seen}: its "
            "death would not be seen. Both must be in one PID namespace"
        )
    if daemon in _watched:
        return
    try:
        watched = os.pidfd_open(daemon)
    except OSError as error:
        raise RuntimeError(f"the weight cache daemon (pid {daemon}) cannot be watched: {error}") from error
    _watched.add(daemon)
    threading.Thread(target=_watch, args=(watched, daemon), name="weight-cache", daemon=True).start()
    logger.info("Weights are those of the weight cache daemon with pid %d.", daemon)


def _watch(watched: int, daemon: int) -> None:
    dead = select.poll()
    dead.register(watched, select.POLLIN)
    dead.poll()
    why = (
        f"The weight cache daemon (pid {daemon}) died. This rank ends, because its weights were in the daemon's memory."
    )
    words = threading.Thread(target=logger.critical, args=(why,), daemon=True)
    words.start()
    words.join(_LAST_WORDS)
    os._exit(EXIT_WEIGHTS_GONE)
