"""The process that holds a rank's shadow store: it receives, verifies and indexes the KV of other groups.

In a thread of the rank, that work would hold the GIL that the scheduler needs. The rank starts this process, and calls
the methods of `StoreService` and of its store over a socket pair that only the two have (`StoreClient`).
"""

from __future__ import annotations

import signal

from sglang_kevlar.runtime.processes.process import die_with_parent, end_process

if __name__ == "__main__":
    die_with_parent()  # before the other imports, which take a while
    # A service manager may signal all processes, and the drain that follows needs the store. The rank ends it.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    signal.signal(signal.SIGINT, signal.SIG_IGN)

import contextlib
import logging
import logging.handlers
import operator
import pickle
import queue
import socket
import sys
import threading
import traceback

from sglang_kevlar.kv.replication.store_service import StoreService

#: A call of the scheduler waits at most this long for the GIL while KV arrives.
SWITCH_INTERVAL_S = 0.0002
#: log records that the rank has not fetched yet; further ones are dropped
MAX_LOG_RECORDS = 100


class _LogBuffer(logging.handlers.QueueHandler):
    """Keeps log records for the rank, whose log has the format and the prefix that the operator has asked for."""

    def enqueue(self, record: logging.LogRecord) -> None:
        with contextlib.suppress(queue.Full):
            super().enqueue(record)


def _exit_after(error: BaseException | None) -> None:
    """Exit at once when either thread fails. The rank then starts another process."""
    traceback.print_exception(error)
    end_process(1)


def main() -> None:
    sys.excepthook = lambda _, error, __: _exit_after(error)
    threading.excepthook = lambda failure: _exit_after(failure.exc_value)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    records: queue.Queue[logging.LogRecord] = queue.Queue(MAX_LOG_RECORDS)
    logging.basicConfig(handlers=[_LogBuffer(records)], level=logging.INFO, format="%(message)s")
    channel = socket.socket(fileno=int(sys.argv[1])).makefile("rwb")

    def reply(result: object) -> None:
        pickle.dump((result, [records.get() for _ in range(records.qsize())]), channel)
        channel.flush()

    with contextlib.suppress(EOFError, ConnectionError):  # the rank has ended
        service = StoreService(pickle.load(channel))
        reply(None)
        while True:
            method, arguments = pickle.load(channel)
            reply(operator.attrgetter(method)(service)(*arguments))


if __name__ == "__main__":
    main()
