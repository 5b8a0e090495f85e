"""Gets SIGINT under the signal handlers of `verify`, in the constructor of an event loop."""

import asyncio
import selectors
import signal

from sglang_kevlar.verify.server import command

selectors.DefaultSelector = lambda: signal.raise_signal(signal.SIGINT)
try:
    with command._ending_all_descendants():
        asyncio.run(asyncio.sleep(0))
except KeyboardInterrupt:
    print("interrupted")
