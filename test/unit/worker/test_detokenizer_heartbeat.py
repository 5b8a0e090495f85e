"""A detokenizer writes heartbeats even while no output arrives."""

from __future__ import annotations

import contextlib
import threading
import time
from pathlib import Path
from types import SimpleNamespace

import pytest
import zmq
from sglang.srt.managers.io_struct import FreezeGCReq, sock_send

from sglang_kevlar.core.heartbeat import Heartbeat, Phase
from sglang_kevlar.runtime.monitor.heartbeat import IDLE_INTERVAL_S, HeartbeatReader, HeartbeatWriter
from sglang_kevlar.worker.detokenizer import _manager_class

pytestmark = pytest.mark.gate


def test_the_heartbeat_advances_while_idle_and_stalls_while_a_handler_hangs(tmp_path: Path) -> None:
    context = zmq.Context()
    address, page = f"ipc://{tmp_path}/outputs", str(tmp_path / "page")
    incarnation = SimpleNamespace(
        heartbeat=HeartbeatWriter(page),
        plan=SimpleNamespace(frontends=1),
        paths=SimpleNamespace(run_dir=str(tmp_path)),
        group=0,
        epoch=1,
        send=lambda _: None,
    )
    stuck, go_on = threading.Event(), threading.Event()
    kind = _manager_class(incarnation)
    manager = kind.__new__(kind)
    manager.recv_from_scheduler = context.socket(zmq.PULL)
    manager.recv_from_scheduler.bind(address)
    manager.soft_watchdog = SimpleNamespace(disable=contextlib.nullcontext, feed=lambda: None)
    manager.handle_freeze_gc_req = lambda _: (stuck.set(), go_on.wait(10), None)[-1]
    manager.init_request_dispatcher()

    def run() -> None:
        with pytest.raises(zmq.ContextTerminated):
            manager.event_loop()
        manager.recv_from_scheduler.close(0)
        manager.recv_from_scheduler._socket.close(0)

    loop = threading.Thread(target=run)
    loop.start()
    reader = HeartbeatReader(page)

    def turns(seconds: float) -> list[Heartbeat | None]:
        until, seen = time.monotonic() + seconds, [reader.read()]
        while time.monotonic() < until:
            if (beat := reader.read()) != seen[-1]:
                seen.append(beat)
            time.sleep(0.01)
        return seen

    assert len(turns(4 * IDLE_INTERVAL_S)) >= 3
    assert reader.read().phase is Phase.LISTENING
    sender = context.socket(zmq.PUSH)
    sender.connect(address)
    sock_send(sender, FreezeGCReq())
    assert stuck.wait(10)
    (beat,) = turns(2 * IDLE_INTERVAL_S)
    assert beat.phase is Phase.DETOKENIZE
    go_on.set()
    assert len(turns(4 * IDLE_INTERVAL_S)) >= 3 and reader.read().phase is Phase.LISTENING
    sender.close(0)
    threading.Thread(target=context.term).start()
    loop.join(10)
    assert not loop.is_alive()
