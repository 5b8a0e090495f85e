"""The entry point of ``sglang-kevlar verify --worker-urls``."""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Sequence

from sglang_kevlar.verify.workers.options import PROG, Options, parse
from sglang_kevlar.verify.workers.report import CANNOT_RUN, CannotRunError
from sglang_kevlar.verify.workers.run import run


def main(argv: Sequence[str]) -> int:
    """Returns 0 if the test passed, 1 if it failed, 2 if it cannot run, and 128 plus the number of a signal."""
    try:
        return asyncio.run(_run_until_signal(parse(argv)))
    except CannotRunError as error:
        print(f"{PROG}: error: {error}", file=sys.stderr)
        return CANNOT_RUN


async def _run_until_signal(options: Options) -> int:
    running = asyncio.create_task(run(options))
    received: list[int] = []

    def on_signal(number: int) -> None:
        if not received:  # a second Ctrl-C must not interrupt the cleanup
            running.cancel()
        received.append(number)

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:  # as under nohup
            asyncio.get_running_loop().add_signal_handler(number, on_signal, number)
    await asyncio.wait([running])
    if running.cancelled():
        print(f"{PROG}: interrupted", file=sys.stderr)
        return 128 + received[0]
    return running.result()
