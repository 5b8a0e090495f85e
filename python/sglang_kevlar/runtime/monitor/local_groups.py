"""Monitors the worker groups of this host for a frontend or a gateway, and connects to them by sockets and files."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import msgspec
import zmq

from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core.group_messages import GroupReportMessage, KillGroupMessage
from sglang_kevlar.core.group_source import Place
from sglang_kevlar.core.membership import Event, Group, GroupReady
from sglang_kevlar.runtime.monitor.channels import EpochSockets, GroupChannel
from sglang_kevlar.runtime.monitor.group_monitor import GroupMonitor
from sglang_kevlar.runtime.monitor.loads import LoadFile
from sglang_kevlar.version import __version__


class LocalGroups(GroupMonitor):
    def __init__(
        self,
        plan: LaunchPlan,
        paths: Paths,
        on_event: Callable[[Event], None],
        feature_status: Sequence[Callable[[int, int], dict[str, Any]]] = (),
    ) -> None:
        """``feature_status``: each returns further fields of /kevlar/status for a group and its epoch."""
        super().__init__(paths, plan.kevlar, on_event)
        self._plan = plan
        self._feature_status = feature_status
        self._host = plan.kevlar.host_label or ""

        self._context_of_groups: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        #: The sockets of each group's warm standby. They are bound early, so that the standby is connected at
        #: promotion.
        self._standby_sockets: dict[int, EpochSockets] = {}

    def _watch(self, report: GroupReportMessage) -> frozenset[str]:
        standby = self._standby_sockets.get(report.group)
        if report.next_number not in (None, None if standby is None else standby.epoch):
            self._close_standby_sockets(report.group)
            with contextlib.suppress(zmq.ZMQError):  # out of file descriptors; `open` will report it
                self._standby_sockets[report.group] = self._bind(report.group, report.next_number)
        return super()._watch(report)

    def _bind(self, group: int, epoch: int) -> EpochSockets:
        return EpochSockets(self._context_of_groups, self._paths, group, epoch)

    def _close_standby_sockets(self, group: int) -> None:
        if (old := self._standby_sockets.pop(group, None)) is not None:
            old.close()

    def close(self) -> None:
        for group in list(self._standby_sockets):
            self._close_standby_sockets(group)
        super().close()

    def skip_backoff(self) -> None:
        """Only for groups whose last epoch had delivered tokens: the others may be in a crash loop."""
        for known in self.table.groups.values():
            lifecycle = known.lifecycle
            if lifecycle.is_over and lifecycle.has_delivered:
                order = lifecycle.kill or KillGroupMessage(lifecycle.group, lifecycle.epoch, lifecycle.cause, "report")
                self.end(msgspec.structs.replace(order, urgent=True))

    def open(self, ready: GroupReady) -> GroupChannel:
        lifecycle = ready.lifecycle
        place = Place(
            str(lifecycle.group),
            host=self._host,
            standby=lifecycle.known.role == "standby",
            is_prefill=ready.init_info.is_prefill,
            version=__version__,
            endpoints=tuple(ready.shadow_endpoints),
        )
        sockets = self._standby_sockets.pop(lifecycle.group, None)
        if sockets is not None and sockets.epoch != lifecycle.epoch:
            sockets.close()
            sockets = None
        try:
            sockets = sockets or self._bind(lifecycle.group, lifecycle.epoch)
        except zmq.ZMQError as error:
            raise OSError(error.errno, error.strerror) from error
        load = LoadFile(self._plan, lifecycle.group, lifecycle.epoch)
        return GroupChannel(sockets, lifecycle, place, load, assigns_shadow=self._paths.frontend == 0)

    def describe(self, group: Group) -> dict[str, Any]:
        status = {
            **super().describe(group),
            "name": str(group.id),
            "host": self._host,
            "version": __version__,
            "link": "local",
            "shadow": None,
            "kv": None,
        }
        for feature_status in self._feature_status:
            status.update(feature_status(group.id, group.epoch))
        return status
