"""How long worker groups were down, and on what the time was spent."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import asdict, dataclass, replace

from sglang_kevlar.core.init_info import InitInfo

#: The summary of an outage that has spent this long on weights says how to avoid that.
SLOW_LOAD_S = 30.0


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
    #: for the log: how to make the next outage shorter
    advice: str = ""

    def rounded(self) -> dict[str, float | str]:
        said = [(name, value) for name, value in asdict(self).items() if name != "advice"]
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
        return f"{self.seconds:.1f} s" + (f" ({said})" if said else "") + (self.advice and f". {self.advice}")


def _seconds(values: object) -> float:
    """The sum of a part of SGLang's startup timings, whose form may differ between releases."""
    each = values.values() if isinstance(values, Mapping) else (values,)
    return sum(value for value in each if isinstance(value, int | float))


class Outages:
    def __init__(self) -> None:
        self._lost_at: dict[int, float] = {}
        #: the outage up to the moment when the group's processes were ready
        self._until_ready: dict[int, Outage] = {}
        #: the last one of each group that had one
        self.last: dict[int, Outage] = {}
        #: `LaunchPlan.slow_load_advice`
        self.slow_load_advice = ""

    def lost(self, group: int, now: float) -> None:
        """A group that served is lost, or one that starts."""
        self._lost_at.setdefault(group, now)

    def forget(self, group: int) -> None:
        for known in (self._lost_at, self._until_ready, self.last):
            known.pop(group, None)  # type: ignore[attr-defined]

    def ready(self, group: int, now: float, took: float, init_info: InitInfo) -> None:
        """The processes of a group are ready, ``took`` seconds after the first of them was started."""
        if (lost_at := self._lost_at.get(group)) is None:
            return
        startup = init_info.startup_time or {}
        # Surviving ranks, spares and warm standbys have done some of the work before the group was lost.
        took = min(took, seconds := now - lost_at)
        weights = min(_seconds(startup.get("load_weight")), took)
        graphs = min(_seconds(startup.get("cuda_graph")), took - weights)
        started, weights_from = took - weights - graphs, init_info.weights_from
        advice = self.slow_load_advice if weights >= SLOW_LOAD_S else ""
        self._until_ready[group] = Outage(seconds, seconds - took, started, weights, graphs, 0.0, weights_from, advice)

    def serves(self, group: int, now: float) -> Outage | None:
        """A group serves. Returns its outage, or None if it had none."""
        lost_at, outage = self._lost_at.pop(group, None), self._until_ready.pop(group, None)
        if lost_at is None or outage is None:
            return None
        self.last[group] = replace(outage, seconds=now - lost_at, changes_s=now - lost_at - outage.seconds)
        return self.last[group]
