"""Follows a DNS name, for the router's workers, a cluster's frontends and a server's siblings.

A resolver that fails or is slow says nothing about the name, so the last answer stays. Only the answer that the name
does not exist takes its addresses away.
"""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import os
import socket
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from sglang_kevlar.core import clock

logger = logging.getLogger(__name__)

#: A lookup that takes longer continues, while callers use the last answer. It must fit into a router's poll.
SLOW_LOOKUP_S = 0.2
#: The resolver's answers that the name has no address. Its other errors say that it does not know.
_NO_SUCH_NAME = (socket.EAI_NONAME, socket.EAI_NODATA)


class HostName:
    """A name and its last answer. A numeric address is never looked up."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_address = _is_address(name)
        #: the last answer; empty before the first one, and while the name is gone
        self.known = [name] if self.is_address else []
        #: whether the resolver's last answer was that the name does not exist
        self.is_gone = False
        #: why the last lookup has failed; None if it has not
        self.error: OSError | None = None
        self._lookup: asyncio.Task[None] | None = None
        #: monotonic time from which `_lookup` counts as slow
        self._slow_at = 0.0

    async def addresses(self) -> list[str]:
        """`refresh`, and return at least one address. Raises OSError."""
        await self.refresh()
        if not self.known:
            error = self.error or socket.gaierror(socket.EAI_AGAIN, "the lookup was cancelled")
            raise type(error)(*error.args)  # a shared exception would collect the tracebacks of all callers
        return self.known

    async def refresh(self) -> None:
        """Look the name up. One lookup runs at a time, so a resolver that hangs takes one thread."""
        if self.is_address:
            return
        if self._lookup is None or self._lookup.done():
            self._lookup = asyncio.ensure_future(self._look_up())
            self._slow_at = clock.monotonic() + SLOW_LOOKUP_S
        timeout_s = max(0.0, self._slow_at - clock.monotonic()) if self.known else None
        await asyncio.wait([self._lookup], timeout=timeout_s)

    def refresh_blocking(self) -> None:
        """`refresh` for a thread without an event loop."""
        if not self.is_address:
            with self._noting_failure():
                self._note_answer(socket.getaddrinfo(self.name, 0, type=socket.SOCK_STREAM))

    async def _look_up(self) -> None:
        with self._noting_failure():
            self._note_answer(await asyncio.get_running_loop().getaddrinfo(self.name, 0, type=socket.SOCK_STREAM))

    def _note_answer(self, found: Sequence[Any]) -> None:
        self.known = list(dict.fromkeys(str(address[0]) for *_, address in found))
        self.error = None
        self.is_gone = False

    @contextmanager
    def _noting_failure(self) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            self._note_failure(error)
        except (MemoryError, RuntimeError, UnicodeError) as error:  # no thread can be started, or the name is invalid
            self._note_failure(socket.gaierror(socket.EAI_FAIL, str(error) or type(error).__name__))

    def _note_failure(self, error: OSError) -> None:
        try:
            os.close(os.open(os.devnull, os.O_RDONLY))
        except OSError as shortage:  # glibc cannot open its files, and says that the name does not exist
            error = shortage
        if error.errno in _NO_SUCH_NAME:
            self.known = []
            self.is_gone = True
        elif self.known and self.error is None:
            said = "Cannot resolve %s (%s); its last addresses stay in use: %s"
            logger.warning(said, self.name, error.strerror or error, ", ".join(self.known))
        self.error = error


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
