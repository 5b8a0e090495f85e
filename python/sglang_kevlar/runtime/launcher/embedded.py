"""Runs a server for a program that calls `launch_server`. The launcher is a child, and the program waits for it."""

from __future__ import annotations

import signal
import ssl
import subprocess
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from sglang_kevlar.runtime.processes.port_probe import open_url
from sglang_kevlar.runtime.processes.status import start_launcher

#: timeout of one health check
_HEALTH_TIMEOUT_S = 30.0
#: pause between two health checks
_POLL_INTERVAL_S = 0.2
#: how long the launcher has to exit after SIGTERM, when the calling program has failed
_STOP_TIMEOUT_S = 10.0


class ServerFailed(RuntimeError):
    """The server could not start, or exited with an error. The message has the launcher's reason."""


def serve(flags: Sequence[str], health_url: str, launch_callback: Callable[[], None] | None) -> None:
    """Serve until a signal stops the server. Raises ServerFailed.

    ``launch_callback`` is called when the server at ``health_url`` is healthy. The server exits when this process does,
    for whatever reason.
    """
    launcher, status = start_launcher(flags)
    cause = ""
    try:
        with _forwarding_signals(launcher):
            while message := status.wait():
                if message["status"] == "ready" and launch_callback is not None:
                    _call_when_healthy(launcher, health_url, launch_callback)
                elif message["status"] == "failed":
                    cause = str(message.get("cause", ""))
            exit_status = launcher.wait()
    except BaseException:
        # Usually an exception from the callback. The janitor cleans up after a launcher that was killed.
        for stop in (launcher.terminate, launcher.kill):
            stop()
            with suppress(subprocess.TimeoutExpired):
                launcher.wait(_STOP_TIMEOUT_S)
        raise
    finally:
        status.close()
    if exit_status != 0:
        raise ServerFailed(cause or f"the server ended with status {exit_status}; standard error says why")


@contextmanager
def _forwarding_signals(launcher: subprocess.Popen[bytes]) -> Iterator[None]:
    """Forward SIGTERM and SIGINT, so that the server can drain. Only the main thread can set handlers."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = {
        number: signal.signal(number, lambda received, _: launcher.send_signal(received))
        for number in (signal.SIGTERM, signal.SIGINT)
    }
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def _call_when_healthy(launcher: subprocess.Popen[bytes], url: str, callback: Callable[[], None]) -> None:
    # The server is this process's own child, and its certificate may name another host.
    context = ssl._create_unverified_context()
    while launcher.poll() is None:
        try:
            open_url(url, _HEALTH_TIMEOUT_S, context, by_proxy=False).close()
        except OSError:
            time.sleep(_POLL_INTERVAL_S)
        else:
            callback()  # exceptions propagate to the calling program
            return
