"""How the device agent of a host that has joined reaches the frontends, without ever waiting for one."""

from __future__ import annotations

from concurrent.futures import Future, ThreadPoolExecutor

import msgspec
import zmq

from sglang_kevlar.cluster import lookup, query
from sglang_kevlar.cluster.protocol import BadFrameError, DevicesMessage, decode, to_group
from sglang_kevlar.config import keys
from sglang_kevlar.config.addresses import MAX_FRONTENDS
from sglang_kevlar.config.plan import LaunchPlan
from sglang_kevlar.devices.protocol import HostReport, Orders


class Uplink:
    """All frontends get the reports and may pass on commands. The first one that replies assigns the devices."""

    def __init__(self, plan: LaunchPlan) -> None:
        assert plan.join is not None
        self._names = lookup.Names(plan.join.frontends)
        self._key = keys.load(plan.kevlar.cluster_key_file)
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._threads = ThreadPoolExecutor(MAX_FRONTENDS + 1)
        self._addresses: list[str] = []
        self._lookup = self._threads.submit(self._names.resolve)
        self._pending: dict[str, Future[Orders | None]] = {}
        #: the addresses that did not reply to their last report
        self._silent: set[str] = set()

    def send(self, report: HostReport) -> None:
        if self._lookup.done():
            self._addresses = self._lookup.result()[:MAX_FRONTENDS] or self._addresses
            self._silent.intersection_update(self._addresses)
            self._lookup = self._threads.submit(self._names.resolve)
        for address in set(self._addresses).difference(self._pending):
            addressed = msgspec.structs.replace(report, obeys=address == self._leader())
            self._pending[address] = self._threads.submit(self._exchange, address, addressed)

    def receive(self) -> list[tuple[Orders, bool]]:
        """The replies that have arrived, each with whether its assignments count."""
        replies = []
        for address in [address for address, reply in self._pending.items() if reply.done()]:
            if (orders := self._pending.pop(address).result()) is None:
                self._silent.add(address)
            else:
                self._silent.discard(address)
                replies.append((orders, address == self._leader()))
        return replies

    def _leader(self) -> str | None:
        return next((address for address in self._addresses if address not in self._silent), None)

    def _exchange(self, address: str, report: HostReport) -> Orders | None:
        message = DevicesMessage(session=query.session(), payload=msgspec.json.encode(report))
        try:
            reply = decode(to_group, query.ask(self._context, address, self._key, message))
            return msgspec.json.decode(reply.payload, type=Orders) if isinstance(reply, DevicesMessage) else None
        except (query.NoReplyError, keys.ClusterKeyError, BadFrameError, msgspec.DecodeError):
            return None
