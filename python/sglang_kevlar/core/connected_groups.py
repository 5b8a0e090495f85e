"""The worker groups to which this frontend has a channel, and which of them get requests."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from sglang_kevlar.core import clock
from sglang_kevlar.core.borrowing import Borrowing
from sglang_kevlar.core.context_limits import ContextLimits
from sglang_kevlar.core.group_lifecycle import GroupLifecycle, choose_serving
from sglang_kevlar.core.group_load import GroupLoad
from sglang_kevlar.core.group_source import Channel, ChannelFullError
from sglang_kevlar.core.groups import WorkerGroups
from sglang_kevlar.core.interfaces import GroupMetrics, RequestHooks
from sglang_kevlar.core.layout import Layout, ReducedLayout
from sglang_kevlar.core.membership import GroupReady
from sglang_kevlar.core.queue_rules import QueueRules
from sglang_kevlar.core.recovery import RESET
from sglang_kevlar.core.routing import RequestRouter
from sglang_kevlar.core.weight_labels import FirstWeights, NamedWeights, is_replaced, replaced_label
from sglang_kevlar.core.weights_name import CHANGING, WeightsName

logger = logging.getLogger(__name__)


@dataclass(eq=False)
class ConnectedGroups:
    """Owns the channels, and keeps the request router's view of the serving groups up to date."""

    worker_groups: WorkerGroups
    router: RequestRouter
    #: attention DP ranks of each group, each with a KV pool of its own
    dp_ranks: int
    metrics: GroupMetrics
    hooks: Sequence[RequestHooks]

    def __post_init__(self) -> None:
        #: Those of the server's own groups. A group has a channel as soon as it is ready, and serves a little later.
        self.channels: dict[int, Channel] = {}
        #: those of other servers' groups, and the rules for their use
        self.borrowed: dict[int, Channel] = {}
        self.borrowing = Borrowing()
        self.limits = ContextLimits()
        #: whether a group was down or starting at `update_limits`; otherwise the limits change only with an event
        self.limits_may_lapse = False
        #: those of the group that connected last
        self.queue_rules = QueueRules()
        #: whether some groups may still have KV from before a flush; no KV may be copied between groups meanwhile
        self.flushing = False
        self.named_weights: NamedWeights = FirstWeights()
        #: by group, its last `replaced_label`, for as long as it may run a response with tokens of those weights
        self.replaced_labels: dict[int, str] = {}
        #: for `served_s`: the seconds of earlier periods of service, and when this one began; None while none serves
        self._served_before_s = 0.0
        self._serves_since: float | None = None

    def channel(self, group: int) -> Channel:
        """Of a connected group, whether it is an own or a borrowed one."""
        return self.channels.get(group) or self.borrowed[group]

    def find_channel(self, group: int) -> Channel | None:
        return self.channels.get(group) or self.borrowed.get(group)

    def is_borrowing(self) -> bool:
        """Whether requests may go to borrowed groups: there are some, and no own group serves and makes progress."""
        if not self.borrowed:
            return False
        own = (channel.lifecycle for channel in self.channels.values())
        return not any(each.serves and not each.is_stalled and not each.held_up for each in own)

    def takers(self) -> dict[int, GroupLoad]:
        """The groups to which requests may migrate: the serving ones, and borrowed ones while `is_borrowing`."""
        borrowed = self.borrowed if self.is_borrowing() else ()
        return self.router.groups | {group: self.router.load_of(group) for group in borrowed}

    def count_borrowed(self) -> int:
        """How many requests run on borrowed groups."""
        return sum(map(self.router.requests_on, self.borrowed))

    def open_borrowed(self, ready: GroupReady) -> Channel:
        """The group's source keeps its `GroupLoad` up to date."""
        channel = self.borrowed[ready.group] = self.worker_groups.open(ready)
        self.router.add(ready.lifecycle, capacity_tokens=0)
        return channel

    def open(self, ready: GroupReady) -> Channel:
        group, epoch = ready.group, ready.epoch
        assert group not in self.channels, f"group {group} is attached twice"
        channel = self.channels[group] = self.worker_groups.open(ready)
        info, lifecycle = ready.init_info, ready.lifecycle
        lifecycle.known.limits = info.limits
        if info.reduced_layout is not None:
            tp_size, pp_size, share = info.reduced_layout
            lifecycle.reduced = ReducedLayout(Layout(tp_size, pp_size), share)
        self.limits.on_ready(lifecycle.known)
        if info.queue_rules is not None:
            self.queue_rules = info.queue_rules
        lifecycle.hardware = info.hardware
        lifecycle.connected_at = clock.monotonic()
        lifecycle.knows_reset = RESET in (info.switches or ())
        lifecycle.has_weight_daemons = bool(info.has_weight_daemons)
        if info.batch_rules is not None:
            lifecycle.batch_rules = info.batch_rules
        pool_tokens = self.dp_ranks * (info.max_total_num_tokens or 0)
        self.router.add(lifecycle, pool_tokens, self.dp_ranks * info.request_places, info.adapter_slots)
        self._describe_caches(ready)
        lifecycle.gpu_name = info.gpu_name
        lifecycle.identify(name=WeightsName(info.weights_name or CHANGING), fingerprint=info.weights_id)
        for hook in self.hooks:
            hook.on_group_connected(channel, ready)
        # The group's counters exist from now on, so that Prometheus sees them rise from zero.
        self.metrics.group(group, ready=False, epoch=epoch)
        if ready.formed is not None:
            self.metrics.formed(group, ready.formed, ready.formed_s)
        return channel

    def _describe_caches(self, ready: GroupReady) -> None:
        """Tell placement what the group keeps beside its KV pool."""
        info, load = ready.init_info, self.router.load_of(ready.group)
        if info.promotion_token_s is not None:
            load.promotion_token_s = info.promotion_token_s
        if info.kv_reuse_tokens is not None:
            load.stored.capacity_tokens = info.kv_reuse_tokens.get("kv-replication") or load.stored.capacity_tokens
        if not info.inherits_store:
            load.stored.blocks.clear()
        if info.has_host_cache:
            ready.lifecycle.prompts.capacity_tokens = math.inf

    def lost(self, channel: Channel) -> None:
        """An epoch has ended. The group gets no more requests, and is fenced soon."""
        lifecycle = channel.lifecycle
        if lifecycle.known.is_borrowed:
            return
        lifecycle.known.lost_at = clock.monotonic()
        # Noted now, because the hooks forget this group at the next change.
        lifecycle.shadow_holder = self.shadow_holder(lifecycle.group)
        self.metrics.group(lifecycle.group, ready=False, epoch=lifecycle.epoch)

    def close(self, channel: Channel, left: bool = False) -> None:
        """Fence an epoch: this frontend receives nothing more from it. ``left``: the group left on purpose."""
        if left:
            self.metrics.left(channel.group)
        channel.close()
        channels = self.borrowed if channel.lifecycle.known.is_borrowed else self.channels
        del channels[channel.group]
        self.replaced_labels.pop(channel.group, None)
        self.router.remove(channel.group)

    def send(self, channel: Channel, message: object) -> bool:
        """Returns False if the group does not read its input. The group is then killed, and its requests migrate."""
        try:
            channel.send(message)
        except ChannelFullError as full:
            self.worker_groups.kill(channel.group, channel.epoch, str(full))
            return False
        return True

    def choose_serving(self) -> None:
        """Decide again which groups get requests."""
        lifecycles = [channel.lifecycle for _, channel in sorted(self.channels.items())]
        before = {lifecycle: lifecycle.serves for lifecycle in lifecycles}
        choose_serving(lifecycles, self.worker_groups.active)
        for lifecycle, served in before.items():
            if lifecycle.is_cordoned:
                self.router.forget_prefixes(lifecycle.group)  # other groups get these prefixes, and keep them
            if lifecycle.serves != served:
                self.metrics.group(lifecycle.group, ready=lifecycle.serves, epoch=lifecycle.epoch)
        self._served_before_s = self.served_s()
        self._serves_since = clock.monotonic() if self.router.any_serves() else None
        self.notify_hooks()

    def served_s(self) -> float:
        """A clock that runs only while a group serves."""
        if self._serves_since is None:
            return self._served_before_s
        return self._served_before_s + clock.monotonic() - self._serves_since

    def update_limits(self, hold_timeout_s: float) -> bool:
        """Returns whether `ContextLimits.steps` have changed."""
        before = self.limits.steps
        self.limits.update(self.worker_groups.all_known(), clock.monotonic(), hold_timeout_s)
        self.limits_may_lapse = any(not known.lifecycle.is_ready for known in self.worker_groups.all_known())
        return self.limits.steps != before

    def any_recovers(self) -> bool:
        """Whether a group is down, starting or suspect, and would serve again without an operator."""
        away = (each.lifecycle for each in self.worker_groups.all_known() if not each.lifecycle.serves)
        return any(not each.is_cordoned and (each.suspicions or not each.is_up_to_date) for each in away)

    def set_weights(self, channels: Iterable[Channel], weights: WeightsName) -> None:
        """Note the weights that these groups serve from now on. With `CHANGING` they exchange no KV."""
        for channel in channels:
            # A group that joins gets the name of its weights here, and keeps its store.
            if channel.lifecycle.weights not in (CHANGING, weights):
                self.router.forget_prefixes(channel.group)
            channel.lifecycle.weights = weights
        self.notify_hooks()

    def compare_weights(self, lifecycle: GroupLifecycle) -> None:
        """Give a group a label of its own, for as long as it has other weights than their name stands for."""
        found = lifecycle.identity
        named = None if lifecycle.exact_weights == CHANGING else self.named_weights(found)
        if named is None:
            return
        if is_replaced(found, named):
            label = self.replaced_labels[lifecycle.group] = replaced_label(found, named)
            if not lifecycle.has_replaced_weights:
                logger.warning(
                    "The model's files were replaced, and no peer has given %s the weights of version %s. It serves "
                    "new requests as version %s. A weight update from disk gives all groups the same weights.",
                    lifecycle,
                    named.label,
                    label,
                )
            lifecycle.has_replaced_weights = True
            lifecycle.identify(label=label)
        elif lifecycle.group in self.replaced_labels:
            lifecycle.has_replaced_weights = False
            lifecycle.identify(label="")
            if not self.router.requests_on(lifecycle.group):
                del self.replaced_labels[lifecycle.group]
        if lifecycle.identity.label != found.label:
            self.notify_hooks()

    def set_flushing(self, flushing: bool) -> None:
        self.flushing = flushing
        self.notify_hooks()

    def shadow_holder(self, group: int) -> int | None:
        """The group that has a replica of this group's KV."""
        holders = (hook.shadow_holder(group) for hook in self.hooks)
        return next((holder for holder in holders if holder is not None), None)

    async def send_backlog(self, timeout_s: float) -> bool:
        """See `RequestHooks.send_backlog`. Returns False after ``timeout_s`` too."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                return any([await hook.send_backlog() for hook in self.hooks])
        return False

    def notify_hooks(self) -> None:
        for hook in self.hooks:
            hook.on_groups_changed()
