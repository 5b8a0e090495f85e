"""A frontend exits at once on a signal, also while SGLang's warm-up still polls it."""

from __future__ import annotations

import socket
import threading
import time
from types import SimpleNamespace
from typing import Any
from unittest.mock import MagicMock

import pytest

from kevlar_testing.fakes.upstream_app import StubManager, serving
from sglang_kevlar.server import warmup
from sglang_kevlar.server.main import lifespan_with
from sglang_kevlar.streams.resumable.registry import ResumableStreams


class Port:
    """A fake admin port, which is closed when the server shuts down."""

    def __init__(self) -> None:
        self.closed = threading.Event()

    def start(self) -> None: ...

    async def close(self) -> None:
        self.closed.set()


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")  # SystemExit ends a thread quietly
async def test_frontend_exit_does_not_wait_for_the_warm_up(monkeypatch: pytest.MonkeyPatch) -> None:
    with serving(StubManager(), ResumableStreams(60, 1 << 20)) as app, socket.socket() as nobody_listens:
        from sglang.srt.entrypoints import http_server
        from sglang.srt.server_args import ServerArgs

        nobody_listens.bind(("127.0.0.1", 0))
        port, given_up = Port(), []
        # SGLang's warm-up sleeps before each poll, so its first poll happens during shutdown.
        asleep = SimpleNamespace(**{**vars(time), "sleep": lambda _: port.closed.wait(60)})
        monkeypatch.setattr(http_server, "time", asleep)
        monkeypatch.setattr(http_server, "kill_process_tree", given_up.append)
        for name in ("requests", "execute_warmups"):  # so that they are restored afterwards
            monkeypatch.setattr(http_server, name, getattr(http_server, name))
        monkeypatch.setattr(http_server, "_global_state", MagicMock())
        args = ServerArgs(model_path="none", device="cpu", port=nobody_listens.getsockname()[1])
        for name, value in {"server_args": args, "warmup_thread_kwargs": {"server_args": args}}.items():
            monkeypatch.setattr(app, name, value, raising=False)
        monkeypatch.setattr(app, "is_single_tokenizer_mode", True, raising=False)
        manager: Any = SimpleNamespace(auto_create_handle_loop=lambda: None, serves=lambda: True)

        async def start_and_end() -> None:
            async with lifespan_with(http_server.lifespan, manager, [warmup.install(manager, args), port])(app):
                assert any("_wait_and_warmup" in thread.name for thread in threading.enumerate())

        await start_and_end()
        assert not given_up, "upstream asked until it gave up"
