"""Looks up a worker's host name, and keeps the last answer for as long as the resolver fails or is slow."""

from __future__ import annotations

import asyncio
import ipaddress
import logging
import socket

from sglang_kevlar.core import clock
from sglang_kevlar.server import descriptors

logger = logging.getLogger(__name__)

#: A lookup that takes longer continues, while connections use the last answer. It must fit into a poll's timeout.
SLOW_LOOKUP_S = 0.2
#: The resolver's answers that the name has no address. Its other errors say that it does not know.
_NO_SUCH_NAME = (socket.EAI_NONAME, socket.EAI_NODATA)


class HostName:
    """It outlives the epochs of its worker. One lookup runs at a time, so a resolver that hangs takes one thread."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.is_address = _is_address(name)
        #: the last answer; empty before the first one, and while the name is gone
        self._addresses = [name] if self.is_address else []
        #: whether the resolver's last answer was that the name does not exist
        self.is_gone = False
        #: why the last lookup has failed; None if it has not
        self._error: OSError | None = None
        self._lookup: asyncio.Task[None] | None = None
        #: monotonic time from which `_lookup` counts as slow
        self._slow_at = 0.0

    async def addresses(self) -> list[str]:
        """At least one address. Raises OSError."""
        if self.is_address:
            return self._addresses
        if self._lookup is None or self._lookup.done():
            self._lookup = asyncio.ensure_future(self._look_up())
            self._slow_at = clock.monotonic() + SLOW_LOOKUP_S
        timeout_s = max(0.0, self._slow_at - clock.monotonic()) if self._addresses else None
        await asyncio.wait([self._lookup], timeout=timeout_s)
        if not self._addresses:
            error = self._error or socket.gaierror(socket.EAI_AGAIN, "the lookup was cancelled")
            raise type(error)(*error.args)  # a shared exception would collect the tracebacks of all callers
        return self._addresses

    async def _look_up(self) -> None:
        try:
            found = await asyncio.get_running_loop().getaddrinfo(self.name, None, type=socket.SOCK_STREAM)
        except OSError as error:
            self._note_failure(error)
        except (MemoryError, RuntimeError, UnicodeError) as error:  # no thread can be started, or the name is invalid
            self._note_failure(socket.gaierror(socket.EAI_FAIL, str(error) or type(error).__name__))
        else:
            self._addresses = list(dict.fromkeys(str(address[0]) for *_, address in found))
            self._error = None
            self.is_gone = False

    def _note_failure(self, error: OSError) -> None:
        try:
            descriptors.lowest_free()
        except OSError as shortage:  # glibc cannot open its files, and says that the name does not exist
            error = shortage
        if error.errno in _NO_SUCH_NAME:
            self._addresses = []
            self.is_gone = True
        elif self._addresses and self._error is None:
            said = "The router cannot look up %s (%s), and keeps using %s"
            logger.warning(said, self.name, error.strerror or error, ", ".join(self._addresses))
        self._error = error


def _is_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return False
    return True
