"""A process of a worker group, whose wait after a signal lasts until a line comes on standard input."""

import sys
import threading
import types

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.runtime.processes import shutdown


def wait_for_test(_: float) -> None:
    print("waits", flush=True)
    sys.stdin.readline()


shutdown.time = types.SimpleNamespace(sleep=wait_for_test)
shutdown.outlast_drain(Paths(sys.argv[1]))
print("ready", flush=True)
while True:
    threading.Event().wait(0.05)
