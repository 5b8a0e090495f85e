"""The borrower's I/O: looks up the siblings' names, and runs a link to each sibling that is wanted."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
import ssl
from collections.abc import AsyncIterator, Sequence

import aiohttp
import msgspec

from sglang_kevlar.cluster.lookup import Names
from sglang_kevlar.config.addresses import join_address
from sglang_kevlar.core import clock
from sglang_kevlar.runtime import local_address
from sglang_kevlar.siblings import handshake
from sglang_kevlar.siblings.connection import Connection, LinkClosedError, LinkError
from sglang_kevlar.siblings.handshake import Identity, MismatchError, OwnAddressError
from sglang_kevlar.siblings.protocol import PATH, ToBorrower, Welcome
from sglang_kevlar.siblings.source import Disconnect, Sibling, SiblingGroups

logger = logging.getLogger(__name__)

LOOKUP_INTERVAL_S = 2.0
#: A headless Service's name does not resolve until its first pod is ready.
UNRESOLVED_WARNING_AFTER_S = 120.0
#: The servers of a fixed list start at different times, and refuse connections while they load their model.
UNLINKED_WARNING_AFTER_S = 120.0
#: how many servers are asked for their location at once
MAX_SURVEYS = 16
_ALL_ADDRESSES = ("", "0.0.0.0", "::")

_decoder: msgspec.msgpack.Decoder[ToBorrower] = msgspec.msgpack.Decoder(ToBorrower)


class Dialler:
    """A `server.plugin.Service`."""

    #: set before `start`
    source: SiblingGroups

    def __init__(
        self, names: Sequence[str], own: Identity, host: str, port: int, has_tls: bool, lease_s: float
    ) -> None:
        """
        Args:
            names: HOST:PORT of the siblings.
            own: what this server proves to them.
            host, port: where this server listens.
            has_tls: whether it serves TLS, as its siblings then do.
            lease_s: --lease.
        """
        self._names = Names(names, prefers_ipv6=":" in host)
        self._own = own
        self._host = host
        self._port = port
        #: the address under which this server is probably listed; empty until a route to a sibling has shown it
        self._own_address = "" if host in _ALL_ADDRESSES else join_address(host, port)
        self._tls = _tls_without_verification() if has_tls else None
        self._lease_s = lease_s
        self._tasks: set[asyncio.Task[None]] = set()
        #: by name: since when it has not resolved (monotonic time); infinite once that has been logged
        self._unresolved_since: dict[str, float] = {}
        #: when an address first failed (monotonic time); infinite once a link has formed, or the warning is logged
        self._unlinked_since: float | None = None
        #: the addresses that are being asked for their location, or wait for their turn
        self._surveyed: set[str] = set()
        self._is_alone_in_zone = False
        self._survey_slots = asyncio.Semaphore(MAX_SURVEYS)

    def start(self) -> None:
        self._spawn(asyncio.create_task(self._follow_names()))

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def _spawn(self, task: asyncio.Task[None]) -> None:
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    # ---- names

    async def _follow_names(self) -> None:
        while True:
            await self._names.refresh()
            addresses = self._names.addresses()
            if self._host in _ALL_ADDRESSES and addresses and (host := local_address.towards(addresses[0])):
                self._own_address = join_address(host, self._port)
            neighbours = self.source.neighbours
            connected = [sibling.address for sibling in self.source.linked()]
            neighbours.on_lookup(addresses, self._own_address, clock.monotonic(), connected)
            for address in {*neighbours.unlocated(clock.monotonic())} - self._surveyed:
                self._surveyed.add(address)
                self._spawn(asyncio.create_task(self._survey(address)))
            self._warn_of_unresolved()
            self._warn_of_unlinked()
            self._note_zone()
            await asyncio.sleep(LOOKUP_INTERVAL_S)

    def _warn_of_unresolved(self) -> None:
        now = clock.monotonic()
        unresolved = self._names.unresolved()
        self._unresolved_since = {name: self._unresolved_since.get(name, now) for name in unresolved}
        for name, error in unresolved.items():
            if now - self._unresolved_since[name] >= UNRESOLVED_WARNING_AFTER_S:
                self._unresolved_since[name] = float("inf")
                logger.warning(
                    "--siblings: cannot resolve %s, so no new sibling is found: %s. A pod with hostNetwork needs "
                    "dnsPolicy: ClusterFirstWithHostNet.",
                    name,
                    error,
                )

    def _warn_of_unlinked(self) -> None:
        now, rejections = clock.monotonic(), self.source.neighbours.rejections
        if not rejections or self._unlinked_since == math.inf:
            return
        if self._unlinked_since is None:
            self._unlinked_since = now
        if now - self._unlinked_since >= UNLINKED_WARNING_AFTER_S:
            self._unlinked_since = math.inf
            address = max(rejections, key=lambda address: rejections[address].at)
            logger.warning(
                "--siblings lists other servers, but no link has ever formed, so none covers for this one. The last "
                "one tried was %s: %s. `sglang-kevlar ctl status` has the reason for each.",
                address,
                rejections[address].reason,
            )

    def _note_zone(self) -> None:
        if self._surveyed:  # the next answer may change it
            return
        is_alone = self.source.neighbours.is_alone_in_zone()
        if is_alone and not self._is_alone_in_zone:
            said = "No sibling is in zone %s, so none gets this server's KV. Without --zone, one in another zone would."
            logger.warning(said, self._own.location.zone)
        self._is_alone_in_zone = is_alone

    async def _survey(self, address: str) -> None:
        """Learn a server's location from a handshake, and hang up."""
        neighbours, connection = self.source.neighbours, Connection(self._lease_s)
        try:
            async with self._survey_slots, connection.running(), self._opened(address, connection):
                pass
        except OwnAddressError:
            neighbours.on_own(address)
        except Exception as error:
            disconnect = _disconnect_after(error, was_established=False)
            if address not in neighbours.locations:  # otherwise a link has formed meanwhile, which is no less good
                neighbours.on_rejected(address, disconnect.reason, clock.monotonic(), disconnect.is_mismatch)
        finally:
            self._surveyed.discard(address)

    # ---- links

    def dial(self, sibling: Sibling) -> Connection:
        connection = Connection(self._lease_s)
        self._spawn(asyncio.create_task(self._run(sibling, sibling.address, connection)))
        return connection

    async def _run(self, sibling: Sibling, address: str, connection: Connection) -> None:
        try:
            async with connection.running():
                await self._talk(sibling, address, connection)
        except Exception as error:
            if sibling.link is connection:  # otherwise the source has closed it
                self.source.on_disconnected(sibling, _disconnect_after(error, connection.is_established))

    async def _talk(self, sibling: Sibling, address: str, connection: Connection) -> None:
        async with self._opened(address, connection) as welcome:
            self.source.on_connected(sibling, welcome.name)
            while True:
                self.source.on_message(sibling, await connection.receive(_decoder))

    @contextlib.asynccontextmanager
    async def _opened(self, address: str, connection: Connection) -> AsyncIterator[Welcome]:
        """The block runs once the handshake is complete."""
        hello = self._own.hello()
        connection.send(hello)
        url = f"{'http' if self._tls is None else 'https'}://{address}{PATH}"
        headers = {"Host": self._names.name_of(address)}  # a service mesh knows the Service, and no pod's address
        async with (
            aiohttp.ClientSession(headers=headers, timeout=aiohttp.ClientTimeout(), auto_decompress=False) as session,
            session.post(url, data=connection.outgoing(), ssl=self._tls or True, allow_redirects=False) as response,
        ):
            if response.status != 200:
                kind = LinkError if response.status >= 500 else MismatchError
                raise kind(f"it answers {response.status} at {PATH}; is it SGLang-Kevlar, with --siblings?")
            connection.chunks = response.content.iter_any()
            welcome = await handshake.as_borrower(connection, self._own, hello, self._certificate_of(response))
            self._unlinked_since = math.inf
            self.source.neighbours.on_located(address, welcome.location)
            yield welcome

    def _certificate_of(self, response: aiohttp.ClientResponse) -> bytes | None:
        """None without TLS. Empty if the lender has already closed the connection, as it does after a mismatch."""
        if self._tls is None:
            return None
        transport = None if response.connection is None else response.connection.transport
        tls = None if transport is None else transport.get_extra_info("ssl_object")
        return b"" if tls is None else tls.getpeercert(binary_form=True)


def _disconnect_after(error: Exception, was_established: bool) -> Disconnect:
    is_closed = isinstance(error, LinkClosedError | aiohttp.ClientError | OSError)
    if not is_closed and not isinstance(error, LinkError):
        logger.error("A link to a sibling has failed in this frontend", exc_info=error)
    if was_established and is_closed:
        return Disconnect("it has closed the connection", is_crash=True)
    reason = str(error) or type(error).__name__
    return Disconnect(reason, is_mismatch=isinstance(error, MismatchError), is_own=isinstance(error, OwnAddressError))


def _tls_without_verification() -> ssl.SSLContext:
    """`siblings.handshake` verifies the certificate."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    return context
