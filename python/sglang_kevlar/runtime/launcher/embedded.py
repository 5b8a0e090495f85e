"""Starts a server for a program that calls `launch_server`. The launcher is a child of that program, which waits."""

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

#: how many seconds the server has to answer whether it is healthy
_ANSWER_TIME = 30.0
#: seconds between two such questions
_INTERVAL = 0.2
#: how many seconds the server has to end when the program has failed
_STOP_TIME = 10.0


class ServerFailed(RuntimeError):
    """The server could not start, or ended with an error. The message has the launcher's reason."""


def serve(flags: Sequence[str], health_url: str, launch_callback: Callable[[], None] | None) -> None:
    """Serve until a signal ends the server. Raises ServerFailed.

    ``launch_callback`` is called when the server at ``health_url`` is healthy. The server ends when this process does,
    for whatever reason.
    """
    launcher, status = start_launcher(flags)
    cause = ""
    try:
        with _signals_go_to(launcher):
            while message := status.wait():
                if message["status"] == "ready" and launch_callback is not None:
                    _call_when_healthy(launcher, health_url, launch_callback)
                elif message["status"] == "failed":
                    cause = str(message.get("cause", ""))
            exit_status = launcher.wait()
    except BaseException:
        # This is mostly an exception of the callback. A second signal ends a launcher at once.
        for _ in range(2):
            launcher.terminate()
            with suppress(subprocess.TimeoutExpired):
                launcher.wait(_STOP_TIME)
        raise
    finally:
        status.close()
    if exit_status != 0:
        raise ServerFailed(cause or f"the server ended with status {exit_status}; standard error says why")


@contextmanager
def _signals_go_to(launcher: subprocess.Popen[bytes]) -> Iterator[None]:
    """Pass SIGTERM and SIGINT on, so that the server can finish its requests. Only the main thread can set handlers."""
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
    # This process asks its own server, whose certificate may name another host.
    context = ssl._create_unverified_context()
    while launcher.poll() is None:
        try:
            open_url(url, _ANSWER_TIME, context, by_proxy=False).close()
        except OSError:
            time.sleep(_INTERVAL)
        else:
            callback()  # whose errors are for the program
            return
