"""Chooses the sibling whose stores get the KV of a replica that has no partner in its own server."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import hashlib
import logging
from collections.abc import Callable, Mapping
from ipaddress import ip_address
from typing import Any
from urllib.parse import urlsplit

from sglang_kevlar.config.addresses import join_address, split_address
from sglang_kevlar.config.configuration import unequal
from sglang_kevlar.core.failover import Failover
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.init_info import RESOLVED_FLAGS
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.membership import GroupReady
from sglang_kevlar.observability.rare_log import RareLog
from sglang_kevlar.siblings.locations import describe_traffic
from sglang_kevlar.siblings.source import Sibling, SiblingGroups

logger = logging.getLogger(__name__)

#: for the check that a sibling's store can be reached
CONNECT_TIMEOUT_S = 3.0
#: The delay between two checks doubles up to the second value. The first may fail because the store is still starting.
FIRST_RETRY_S = 1.0
MAX_RETRY_S = 30.0
#: Each side of a ZeroMQ connection begins with this, apart from the padding between the first byte and the last.
_ZMTP_SIGNATURE = b"\xff" + bytes(8) + b"\x7f"
_UNREACHABLE = (
    "Sibling %s gets no KV: its store cannot be reached (%s). Allow all TCP between siblings, also in a service mesh."
)


class KvHolders(RequestHooks):
    def __init__(
        self, failover: Failover[Any], source: SiblingGroups, is_on: Callable[[], bool], flags: Mapping[str, object]
    ) -> None:
        """``is_on``: returns whether this server exchanges KV with its siblings now. ``flags``: the launch's
        `Configuration.tensor_settings`."""
        self._failover = failover
        self._groups = failover.groups
        self._source = source
        self._is_on = is_on
        self._flags = flags
        #: the `InitInfo.kv_identity` of each own group
        self._identities: dict[int, list[tuple[str, Any]] | None] = {}
        #: the borrowed epochs whose stores are being checked, or have been
        self._checked: set[GroupLifecycle] = set()
        #: by own group, as of the last poll
        self._holders: dict[int, Channel | None] = {}
        #: the borrowed epochs whose format of KV has been compared with an own one, for the log
        self._compared: set[GroupLifecycle] = set()
        self._log = RareLog(logger)

    def stores_of(self, own: Channel) -> tuple[str, dict[str, str], list[str]]:
        """`Replica.kv_format`, `Replica.kv_settings` and `Replica.stores` of an own group."""
        if not self._is_on():
            return "", {}, []
        return self._format_of(own), self._settings_of(own), list(own.place.endpoints)

    def holder_for(self, own: Channel) -> Channel | None:
        """See `Borrowing.kv_holder`."""
        if not self._is_on():
            return None
        kv_format = self._format_of(own)
        for sibling in self._source.linked():
            channel, replica = sibling.channel, sibling.replica
            if channel is None or replica is None or not sibling.lends or not sibling.offer.takes_kv:
                continue
            is_in_zone = self._source.neighbours.may_send_kv_to(sibling.address)
            if channel.place.endpoints and replica.kv_format == kv_format and is_in_zone:
                return channel
        return None

    def _format_of(self, own: Channel) -> str:
        """What `kv.replication.plans` compares between partners."""
        lifecycle = own.lifecycle
        parts = lifecycle.exact_weights, own.place.version, lifecycle.reduced_layout, self._identities.get(own.group)
        return hashlib.sha256(repr(parts).encode()).hexdigest()

    def _settings_of(self, own: Channel) -> dict[str, str]:
        """The parts of `_format_of`, by name. A value may be a secret, so only its digest is sent."""
        lifecycle = own.lifecycle
        settings = {**self._flags, **dict(self._identities.get(own.group) or ())}
        settings.pop(RESOLVED_FLAGS, None)
        settings |= {"the weights": lifecycle.exact_weights, "the layout of devices": lifecycle.reduced_layout}
        return {name: hashlib.sha256(repr(value).encode()).hexdigest()[:8] for name, value in settings.items()}

    def _format_difference(self, own: Channel, sibling: Sibling) -> str:
        """Why a sibling cannot use this group's KV; empty if it can, or exchanges none."""
        replica = sibling.replica
        if replica is None or replica.kv_format in ("", self._format_of(own)):
            return ""
        names = unequal(self._settings_of(own), replica.kv_settings) if replica.kv_settings else []
        return f"{sibling.name} differs in {', '.join(names) or 'the format of its KV'}"

    def why_no_holder(self, own: Channel) -> str:
        """Why no sibling has the KV of a group."""
        if (chosen := self.holder_for(own)) is not None:
            return f"the store of {chosen.place.name} takes no KV"
        differences = filter(None, (self._format_difference(own, sibling) for sibling in self._source.linked()))
        return "; ".join(differences) or "no sibling has a store that this server can reach and use"

    def _warn_of_other_formats(self) -> None:
        self._compared = {lifecycle for lifecycle in self._compared if not lifecycle.is_over}
        own = next((each for each in self._groups.channels.values() if each.lifecycle.serves), None)
        if own is None or not self._is_on():
            return
        for sibling in self._source.table.groups.values():
            if sibling.lends and sibling.lifecycle not in self._compared:
                self._compared.add(sibling.lifecycle)
                if difference := self._format_difference(own, sibling):
                    logger.warning("A sibling gets no KV from this server: %s.", difference)

    def on_group_connected(self, channel: Channel, ready: GroupReady) -> None:
        location, token_bytes = self._source.neighbours.location, ready.init_info.kv_token_bytes
        is_first_start = not self._identities
        if is_first_start and location is not None and token_bytes is not None:
            logger.info("%s.", describe_traffic(token_bytes, location))
        identity = ready.init_info.kv_identity
        self._identities[channel.group] = sorted(identity.items()) if identity is not None else None

    async def poll(self) -> None:
        self._warn_of_other_formats()
        self._checked = {lifecycle for lifecycle in self._checked if not lifecycle.is_over}
        for sibling in self._source.table.groups.values():
            has_stores = sibling.replica is not None and bool(sibling.replica.stores)
            if has_stores and sibling.channel is not None and sibling.lifecycle not in self._checked and self._is_on():
                self._checked.add(sibling.lifecycle)
                self._failover.spawn(self._reach_stores(sibling, sibling.channel))
        holders = {group: self.holder_for(channel) for group, channel in self._groups.channels.items()}
        if holders != self._holders:
            self._holders = holders
            for holder in filter(None, holders.values()):
                self._source.table.groups[holder.group].has_held_kv = True
            self._groups.notify_hooks()

    async def _reach_stores(self, sibling: Sibling, channel: Channel) -> None:
        """A network policy may allow only the clients' port. Then the next sibling is tried, or no KV is sent."""
        delay_s = FIRST_RETRY_S
        while sibling.channel is channel and sibling.replica is not None:
            try:
                endpoints = tuple(_as_seen_from_here(each, sibling.address) for each in sibling.replica.stores)
                await greet_store(next(filter(None, endpoints), ""))
            except (OSError, EOFError, ValueError) as error:
                if delay_s > FIRST_RETRY_S:
                    self._log("unreachable", _UNREACHABLE, channel.place.name, type(error).__name__)
                await asyncio.sleep(delay_s)
                delay_s = min(2 * delay_s, MAX_RETRY_S)
            else:
                channel.place = dataclasses.replace(channel.place, endpoints=endpoints)
                return


async def greet_store(endpoint: str) -> None:
    """Wait for the store's first bytes, because a sidecar accepts any connection. Raises OSError or EOFError."""
    parts = urlsplit(endpoint)
    async with asyncio.timeout(CONNECT_TIMEOUT_S):
        reader, writer = await asyncio.open_connection(parts.hostname, parts.port)
        with contextlib.closing(writer):
            writer.write(_ZMTP_SIGNATURE)  # a sidecar may wait for these, to guess the protocol
            reply = await reader.readexactly(len(_ZMTP_SIGNATURE))
    if (reply[0], reply[-1]) != (_ZMTP_SIGNATURE[0], _ZMTP_SIGNATURE[-1]):
        raise ConnectionError("something else answers at the store's address")


def _as_seen_from_here(endpoint: str, address: str) -> str:
    """A store that listens on all addresses is reached at the one at which its server is. Raises ValueError."""
    if not endpoint:  # of a rank whose KV another rank stores
        return ""
    parts = urlsplit(endpoint)
    if parts.scheme != "tcp":
        raise ValueError(f"not a TCP address: {endpoint!r}")
    store_host, store_port = split_address(parts.netloc)
    server_host, _ = split_address(address)
    return f"tcp://{join_address(server_host, store_port)}" if ip_address(store_host).is_unspecified else endpoint
