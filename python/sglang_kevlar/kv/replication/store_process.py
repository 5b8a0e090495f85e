"""The process that holds a shadow store: it receives, verifies and indexes KV, and follows the host's memory.

The launcher runs one for each place of a rank, so the KV outlives ranks and supervisors. One rank at a time is
attached, and calls the methods of `StoreService` over a socket in the run directory (`StoreClient`).
"""

from __future__ import annotations

import os
import signal

from sglang_kevlar.runtime.processes.process import die_with_parent, end_process

if __name__ == "__main__":
    die_with_parent()  # before the other imports, which take a while
    # A service manager may signal all processes, and the drain that follows needs the store. The launcher ends it.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    os.environ["OMP_NUM_THREADS"] = os.environ["OPENBLAS_NUM_THREADS"] = "1"  # NumPy would start one for each core

import argparse
import contextlib
import dataclasses
import logging
import logging.handlers
import operator
import pickle
import queue
import select
import socket
import sys
import threading
import traceback
from pathlib import Path
from typing import Any

from sglang_cpu import cgroups
from sglang_kevlar.config import drop_in
from sglang_kevlar.config.plan import Paths
from sglang_kevlar.core import clock
from sglang_kevlar.kv.replication.host_memory import DROP_IN_MARGIN_SHARE, GIB, MARGIN_SHARE, allowance
from sglang_kevlar.kv.replication.store_service import StoreService, StoreSpec, record_owner
from sglang_kevlar.runtime.processes import linux

logger = logging.getLogger("sglang_kevlar.kv.replication.store_process")

#: A call of the scheduler waits at most this long for the GIL while KV arrives.
SWITCH_INTERVAL_S = 0.0002
#: log records that the rank has not fetched yet; further ones are dropped
MAX_LOG_RECORDS = 100
#: how often the available memory is measured, and how often a lack of it is logged
MEMORY_INTERVAL_S, WARNING_INTERVAL_S = 0.25, 600.0
#: how long a rank that has connected may take to say what it asks for
HELLO_TIMEOUT_S = 1.0
#: How long KV is kept without a rank. That is far longer than a restart, so the group has lost its devices.
ABANDONED_AFTER_S = 3600.0
_RANK_HAS_ENDED = (EOFError, ConnectionError, TimeoutError, pickle.UnpicklingError)


class _LogBuffer(logging.handlers.QueueHandler):
    """Keeps log records for the rank, whose log has the format and the prefix that the operator has asked for."""

    def enqueue(self, record: logging.LogRecord) -> None:
        with contextlib.suppress(queue.Full):
            super().enqueue(record)


class StoreProcess:
    def __init__(self, paths: Paths, name: str, records: queue.Queue[logging.LogRecord]) -> None:
        self._label, self._records = Path(paths.store_label(name)), records
        Path(paths.store(name)).unlink(missing_ok=True)
        record_owner(paths.store(name))
        self._listener = socket.create_server(paths.store(name), family=socket.AF_UNIX)
        #: None until the first rank has attached
        self._service: StoreService | None = None
        #: None while no rank is attached
        self._rank: socket.socket | None = None
        #: of the rank that has attached last
        self._epoch = 0
        self._detached_at = 0.0
        self._measure_at = self._warn_at = 0.0
        self._margin_share = DROP_IN_MARGIN_SHARE if drop_in.is_active() else MARGIN_SHARE

    def run(self) -> None:
        while True:
            sockets = [self._listener] if self._rank is None else [self._rank, self._listener]
            timeout_s = None if self._service is None else max(0.0, self._measure_at - clock.monotonic())
            for ready in select.select(sockets, [], [], timeout_s)[0]:
                if ready is self._listener:
                    self._accept()
                else:
                    self._answer(ready)
            if self._service is not None and clock.monotonic() >= self._measure_at:
                self._follow_memory(self._service)

    def _accept(self) -> None:
        rank, _ = self._listener.accept()
        rank.settimeout(HELLO_TIMEOUT_S)
        ports: list[int] = []
        with contextlib.suppress(*_RANK_HAS_ENDED):
            _, ports, _, _ = socket.recv_fds(rank, 1, 1)
            spec: StoreSpec = _receive(rank)
            # A rank on a dead GPU may never exit. Its successor displaces it, and not the other way round.
            if spec.epoch >= self._epoch:
                self._reply(rank, None)  # before the transports start, which may take long
                port = spec.tcp_port and spec.tcp_port._replace(descriptor=ports[0])
                self._attach(rank, dataclasses.replace(spec, tcp_port=port))
                return
        rank.close()
        for descriptor in ports:
            os.close(descriptor)

    def _attach(self, rank: socket.socket, spec: StoreSpec) -> None:
        self._detach()
        service = self._service
        if service is None or not service.can_serve(spec):
            if service is not None:
                service.close()
            service = self._service = StoreService(spec, linux.memory_file("kevlar-shadow"))
        memory = service.attach(spec)
        rank.settimeout(None)
        self._rank, self._epoch = rank, spec.epoch
        self._follow_memory(service)
        service.server.start()
        with contextlib.suppress(*_RANK_HAS_ENDED):  # `_answer` notices that
            self._reply(rank, memory)

    def _detach(self) -> None:
        if self._rank is not None and self._service is not None:
            self._rank.close()
            self._rank = None
            self._detached_at = clock.monotonic()
            self._service.server.stop()

    def _answer(self, rank: socket.socket) -> None:
        try:
            method, arguments = _receive(rank)
            self._reply(rank, operator.attrgetter(method)(self._service)(*arguments))
        except _RANK_HAS_ENDED:
            self._detach()

    def _reply(self, rank: socket.socket, result: object) -> None:
        rank.sendall(pickle.dumps((result, [self._records.get() for _ in range(self._records.qsize())])))

    def _is_abandoned(self) -> bool:
        """Whether no rank will inherit the stored KV."""
        if self._rank is not None:
            return False
        return not self._label.exists() or clock.monotonic() - self._detached_at > ABANDONED_AFTER_S

    def _follow_memory(self, service: StoreService) -> None:
        if len(service.store) and self._is_abandoned():
            service.store.hand_over()  # a rank that crashed during a promotion has left pins
            service.store.clear()
        available, total, now = cgroups.available_memory(), cgroups.total_memory(), clock.monotonic()
        allowed = allowance(available, total, self._margin_share)
        self._measure_at = now if service.store.follow_allowance(allowed) else now + MEMORY_INTERVAL_S
        if allowed.running <= 0 and now >= self._warn_at:
            self._warn_at = now + WARNING_INTERVAL_S
            logger.warning(
                "Only %.2f of %.2f GiB of host memory are available, so the KV replica store has stopped growing. A "
                "failover may recompute more. Add memory, or lower --hicache-size or --cpu-offload-gb.",
                available / GIB,
                total / GIB,
            )


def _receive(rank: socket.socket) -> Any:
    # A rank sends nothing before it has the reply, so the buffer holds no part of a later message.
    with rank.makefile("rb") as stream:
        return pickle.load(stream)


def _exit_after(error: BaseException | None) -> None:
    """Exit at once when either thread fails. The launcher then starts another process."""
    traceback.print_exception(error)
    end_process(1)


def main() -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("name")
    parser.add_argument("--run-dir", required=True)
    args = parser.parse_args()
    sys.excepthook = lambda _, error, __: _exit_after(error)
    threading.excepthook = lambda failure: _exit_after(failure.exc_value)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    # If memory runs out all the same, the kernel kills a store: that costs no request, and frees the most.
    linux.raise_oom_score(linux.FIRST_OOM_VICTIM)
    records: queue.Queue[logging.LogRecord] = queue.Queue(MAX_LOG_RECORDS)
    logging.basicConfig(handlers=[_LogBuffer(records)], level=logging.INFO, format="%(message)s")
    StoreProcess(Paths(args.run_dir), args.name, records).run()


if __name__ == "__main__":
    main()
