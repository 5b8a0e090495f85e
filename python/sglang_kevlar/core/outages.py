"""How long worker groups were down, and on what the time was spent."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass

from sglang_kevlar.core.group_messages import WEIGHTS_FROM


@dataclass(frozen=True)
class Outage:
    """Seconds from the loss of a group until it served again. The parts add up to ``seconds``."""

    seconds: float
    #: until the last start began: detection, the exit of processes, backoff, and failed starts
    waited_s: float
    #: processes, communicators and memory pools
    started_s: float
    weights_s: float
    #: captured and compiled graphs
    graphs_s: float
    #: replay of the updates that were made at run time
    changes_s: float
    #: where its ranks had their weights from: "files", "memory", "weight cache", "group N", or several of these
    weights_from: str = ""

    def rounded(self) -> dict[str, float | str]:
        said = asdict(self).items()
        return {name: value if isinstance(value, str) else round(value, 3) for name, value in said}

    def __str__(self) -> str:
        parts = {
            "until it started": self.waited_s,
            "for its processes": self.started_s,
            f"for weights from {self.weights_from}" if self.weights_from else "for weights": self.weights_s,
            "for graphs": self.graphs_s,
            "for changes made at run time": self.changes_s,
        }
        said = ", ".join(f"{took:.1f} s {what}" for what, took in parts.items() if took >= 0.05)
        return f"{self.seconds:.1f} s" + (f" ({said})" if said else "")


@dataclass(frozen=True)
class _Start:
    """The last start of a group: when it was ready, and how many seconds each part took."""

    ready_at: float
    took: float
    weights: float
    graphs: float
    weights_from: str


def _seconds(values: object) -> float:
    """The sum of a part of SGLang's startup timings, whose form may differ between releases."""
    each = values.values() if isinstance(values, Mapping) else (values,)
    return sum(value for value in each if isinstance(value, int | float))


class Outages:
    def __init__(self) -> None:
        self._lost_at: dict[int, float] = {}
        self._starts: dict[int, _Start] = {}
        #: the last one of each group that had one
        self.last: dict[int, Outage] = {}

    def lost(self, group: int, now: float) -> None:
        """A group that served is lost, or one that starts."""
        self._lost_at.setdefault(group, now)

    def forget(self, group: int) -> None:
        for known in (self._lost_at, self._starts, self.last):
            known.pop(group, None)  # type: ignore[attr-defined]

    def ready(self, group: int, now: float, took: float, init_info: Mapping[str, object]) -> None:
        """The processes of a group are ready, ``took`` seconds after the first of them was started."""
        said = init_info.get("startup_time")
        startup: Mapping[str, object] = said if isinstance(said, Mapping) else {}
        weights, graphs = _seconds(startup.get("load_weight")), _seconds(startup.get("cuda_graph"))
        self._starts[group] = _Start(now, took, weights, graphs, str(init_info.get(WEIGHTS_FROM, "")))

    def serves(self, group: int, now: float) -> Outage | None:
        """A group serves. Returns its outage, or None if it had none."""
        lost_at, start = self._lost_at.pop(group, None), self._starts.get(group)
        if lost_at is None or start is None:
            return None
        # Surviving ranks, spares and warm standbys have done some of the work before the group was lost.
        took = min(start.took, start.ready_at - lost_at)
        weights = min(start.weights, took)
        graphs = min(start.graphs, took - weights)
        self.last[group] = outage = Outage(
            seconds=now - lost_at,
            waited_s=start.ready_at - took - lost_at,
            started_s=took - weights - graphs,
            weights_s=weights,
            graphs_s=graphs,
            changes_s=now - start.ready_at,
            weights_from=start.weights_from,
        )
        return outage
