"""Copies the weights of a running group (the donor) into a starting group.

This is needed after an update that only running processes received (`weights.update_log`): the new weights are not on
disk. It is also needed when their files were overwritten or deleted (`weights.replaced_weights`).

A transfer is valid only if no other update was in progress when it began, and none arrived before it ended.
Otherwise the copy could be a mix of two versions. A trainer that updates more often than a copy takes would thus keep
the group out of service for good. So once an update has overtaken a copy, the next update waits for the next copy.
"""

from __future__ import annotations

import asyncio
import logging
import uuid
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from sglang_kevlar.core import clock
from sglang_kevlar.core.connected_groups import ConnectedGroups
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.weight_labels import has_named_weights
from sglang_kevlar.core.weights_identity import WeightsIdentity
from sglang_kevlar.observability.metrics import NoMetrics, TransferOutcome
from sglang_kevlar.server.fan_out import GroupEpoch
from sglang_kevlar.weights.messages import (
    FetchWeightsReq,
    FetchWeightsReqOutput,
    ServeWeightsReq,
    ServeWeightsReqOutput,
)
from sglang_kevlar.weights.update_log import UpdateLog

logger = logging.getLogger(__name__)

#: delay before a retry, when the weights were being updated
RETRY_INTERVAL_S = 0.2
#: how long a group may take to reply, in addition to the time for the transfer itself
REPLY_GRACE_S = 40.0
#: The longest that an update waits for a copy. It is well below the ten minutes after which a trainer's NCCL gives up.
MAX_UPDATE_DELAY_S = 120.0
#: how often a waiting update checks whether the copy is over
POLL_INTERVAL_S = 0.05


def _is_catching_up(channel: Channel) -> bool:
    return not channel.closed and not channel.lifecycle.is_up_to_date


@dataclass(eq=False)
class WeightTransfers:
    """Runs one transfer at a time. Two at once would share the donor's memory bandwidth, and be no faster."""

    groups: ConnectedGroups
    changes: UpdateLog
    #: returns whether a weight update is in progress
    changing: Callable[[], bool]
    #: seconds for all attempts of one group together
    timeout: float
    metrics: NoMetrics

    def __post_init__(self) -> None:
        self._one_at_a_time = asyncio.Lock()
        self._pending: dict[GroupEpoch, tuple[str, asyncio.Future[Any]]] = {}
        #: the groups for which the next update waits
        self._overtaken: dict[GroupEpoch, Channel] = {}
        #: see `has_partial_copy`
        self._partial: set[GroupEpoch] = set()

    def answer(self, member: GroupEpoch, reply: Any) -> bool:
        """Handle a group's reply. Returns False if the reply does not belong to a transfer."""
        if not isinstance(reply, ServeWeightsReqOutput | FetchWeightsReqOutput):
            return False
        ticket, future = self._pending.get(member, ("", None))
        if future is not None and ticket == reply.ticket and not future.done():
            future.set_result(reply)
        return True

    def group_lost(self, member: GroupEpoch) -> None:
        self._overtaken.pop(member, None)
        self._partial.discard(member)
        _, future = self._pending.get(member, ("", None))
        if future is not None and not future.done():
            future.set_exception(ConnectionError("it was lost"))

    async def wait_for_overtaken(self) -> None:
        """Delay an update that is about to begin, until the groups whose copy an earlier update has overtaken serve.

        A copy that takes too long delays only this one update.
        """
        behind = dict(self._overtaken)
        limit = min(MAX_UPDATE_DELAY_S, self.timeout / 2)
        deadline = clock.monotonic() + limit
        for channel in filter(_is_catching_up, behind.values()):
            logger.info("A weight update waits up to %g s, until %s has copied the weights.", limit, channel.lifecycle)
        while any(map(_is_catching_up, behind.values())) and clock.monotonic() < deadline:
            await asyncio.sleep(POLL_INTERVAL_S)
        for member in behind:
            self._overtaken.pop(member, None)

    async def bring(self, channel: Channel) -> tuple[str, str | None]:
        """Copy a serving group's weights into this group. Returns their name and None, or "" and why the copy failed.

        Returns "" and None if a new update has made the weights available on disk meanwhile. The group must then load
        them from there, since it may hold a partial copy.
        """
        content, why = await self._copy(channel, None, lambda: self.changes.not_replayable is not None)
        return content, why and f"{self.changes.not_replayable} ({why})"

    async def restore(self, channel: Channel, named: WeightsIdentity) -> str | None:
        """Copy exactly the weights ``named`` into this group. Returns None, or why it does not have them."""
        newest = self.changes.content
        content, why = await self._copy(channel, named, lambda: self.changes.content == newest)
        return None if content else why or "the weights were updated meanwhile"

    def has_donor(self, channel: Channel, named: WeightsIdentity) -> bool:
        return self._donor(channel, named, set()) is not None

    def has_partial_copy(self, channel: Channel) -> bool:
        """Whether a failed copy may have overwritten some of the group's weights."""
        return (channel.group, channel.epoch) in self._partial

    async def _copy(
        self, channel: Channel, named: WeightsIdentity | None, is_needed: Callable[[], bool]
    ) -> tuple[str, str | None]:
        """Returns as `bring` does. ``named``: None for the weights of any serving group."""
        async with self._one_at_a_time:
            deadline = clock.monotonic() + self.timeout
            failed: set[GroupEpoch] = set()
            was_overtaken = False
            why = "no worker group that has them serves"
            if any(other.lifecycle.reduced for other in self.groups.channels.values()):
                why += " in the same layout"
            while not channel.closed and clock.monotonic() < deadline:
                if not is_needed():
                    return "", None
                content = self.changes.content
                donor = self._donor(channel, named, failed)
                if donor is None:
                    break
                if self.changing():
                    why = "the weights are being changed"
                    await asyncio.sleep(RETRY_INTERVAL_S)
                    continue
                # `_transfer` sends its request before its first await, so any later update also reaches the donor
                # later.
                began = clock.monotonic()
                fingerprint = donor.lifecycle.identity.fingerprint
                busy, reason, size = await self._transfer(donor, channel, deadline, fingerprint if named else "")
                changed = content != self.changes.content
                outcome: TransferOutcome = "changed" if changed or busy else "done" if reason is None else "failed"
                self.metrics.weight_transfer(outcome, size, clock.monotonic() - began)
                if outcome == "changed" and not was_overtaken and not channel.closed:
                    was_overtaken = True
                    self._overtaken[channel.group, channel.epoch] = channel
                if changed:
                    failed.clear()
                    why = "the weights are being changed"
                elif reason is None:
                    self._partial.discard((channel.group, channel.epoch))
                    self.changes.set_weights_id(channel, fingerprint)
                    return content, None
                else:
                    if (message := f"worker group {donor.group}: {reason}") != why:
                        logger.warning("%s did not get the weights of %s", channel.lifecycle, message)
                    why = message
                    if busy:
                        await asyncio.sleep(RETRY_INTERVAL_S)
                    else:
                        failed.add((donor.group, donor.epoch))
            return "", why

    def _donor(self, channel: Channel, named: WeightsIdentity | None, failed: set[GroupEpoch]) -> Channel | None:
        candidates = [
            other
            for other in self.groups.channels.values()
            if other.lifecycle.is_up_to_date and other.group != channel.group
            if (other.group, other.epoch) not in failed and other.place.version == channel.place.version
            if other.lifecycle.reduced_layout == channel.lifecycle.reduced_layout
            if named is None or has_named_weights(other.lifecycle.identity, named)
        ]
        # Prefer a group that passes its audits, one with the label's weights, one on the same host, and a standby.
        return min(
            candidates,
            key=lambda o: (
                "corruption" in o.lifecycle.known.marks,
                o.lifecycle.has_replaced_weights,
                bool(o.lifecycle.suspicions),
                o.place.local != channel.place.local,
                not o.place.standby,
                o.group,
            ),
            default=None,
        )

    async def _transfer(
        self, donor: Channel, channel: Channel, deadline: float, weights_id: str
    ) -> tuple[bool, str | None, int]:
        """Returns whether to retry the same donor, why the transfer failed (or None), and the bytes transferred."""
        ticket, began = uuid.uuid4().hex, clock.monotonic()
        logger.info("%s: copying the weights of worker group %d", channel.lifecycle, donor.group)
        network = not (donor.place.local and channel.place.local)
        offer = await self._ask(donor, ServeWeightsReq(ticket=ticket, network=network), 0.0)
        if isinstance(offer, str) or not offer.success:
            return (False, offer, 0) if isinstance(offer, str) else (offer.busy, offer.message, 0)
        left = max(0.0, deadline - clock.monotonic())
        fetch = FetchWeightsReq(ticket=ticket, endpoints=offer.endpoints, timeout=left, weights_id=weights_id)
        if channel.refusal(fetch) is None and not channel.closed:
            self._partial.add((channel.group, channel.epoch))
        done = await self._ask(channel, fetch, left)
        if isinstance(done, str) or not done.success:
            return (False, done, 0) if isinstance(done, str) else (done.busy, done.message, 0)
        summary = f"{done.bytes / 1e6:.1f} MB in {clock.monotonic() - began:.2f} s"
        logger.info("%s: has the weights of worker group %d, %s", channel.lifecycle, donor.group, summary)
        return False, None, done.bytes

    async def _ask(self, channel: Channel, request: Any, timeout: float) -> Any:
        """Send a request to a group. Returns its reply, or a string that says why there is none."""
        if (reason := channel.refusal(request)) is not None:
            return reason
        member = channel.group, channel.epoch
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        self._pending[member] = request.ticket, future
        try:
            if not self.groups.send(channel, request):
                return f"worker group {channel.group} was lost"
            async with asyncio.timeout(timeout + REPLY_GRACE_S):
                return await future
        except TimeoutError:
            return f"worker group {channel.group} did not reply"
        except ConnectionError:
            return f"worker group {channel.group} was lost"
        finally:
            del self._pending[member]
