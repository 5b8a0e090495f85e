"""Gets SIGINT under the signal handlers of `verify`, at the point of an event loop's life that the argument names."""

import asyncio
import selectors
import signal
import sys

from sglang_kevlar.verify.server import command

run_handle = asyncio.Handle._run


def interrupt_before_first_step(handle):
    """The loop has taken the task's step from its queue, and has not begun it."""
    asyncio.Handle._run = run_handle
    signal.raise_signal(signal.SIGINT)
    run_handle(handle)


if sys.argv[1] == "constructor":
    selectors.DefaultSelector = lambda: signal.raise_signal(signal.SIGINT)
else:
    asyncio.Handle._run = interrupt_before_first_step
try:
    with command._ending_all_descendants():
        asyncio.run(asyncio.sleep(1000))
except KeyboardInterrupt:
    print("interrupted")
