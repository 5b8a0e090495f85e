"""Metrics with several frontends. Every frontend sees a group fail and recover, but only one may count the event."""

from __future__ import annotations

import os
from collections.abc import Iterable

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.observability.metrics import PrometheusMetrics


class SharedMetrics(PrometheusMetrics):
    def __init__(self, groups: Iterable[int], paths: Paths) -> None:
        self._paths = paths
        self._epochs: dict[int, int] = {}
        super().__init__(groups)

    def group(self, group: int, *, ready: bool, epoch: int) -> None:
        self._epochs[group] = epoch
        super().group(group, ready=ready, epoch=epoch)

    def failover(self, group: int, cause: str, detection_s: float) -> None:
        # An operator can drain a group before the same epoch is lost, so the two events are counted separately.
        if self._is_first_to_count("emptied" if cause == "operator" else "lost", group):
            super().failover(group, cause, detection_s)

    def formed(self, group: int, how: str, seconds: float) -> None:
        if self._is_first_to_count("formed", group):
            super().formed(group, how, seconds)

    def recovered(self, group: int, method: str, reason: str) -> None:
        if self._is_first_to_count("recovered", group):
            super().recovered(group, method, reason)

    def _is_first_to_count(self, event: str, group: int) -> bool:
        try:
            os.close(
                os.open(self._paths.counted(f"{event}.g{group}e{self._epochs.get(group, 0)}"), os.O_CREAT | os.O_EXCL)
            )
        except FileExistsError:
            return False
        except OSError:
            pass  # the disk is full, so every frontend counts the event
        return True
