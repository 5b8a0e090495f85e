"""The hang report: where each process of a stalled epoch is, and which of them holds up the others.

Ranks compute in lockstep, so when one hangs, all heartbeats stop, and only their stacks tell the ranks apart. The
supervisor takes the snapshots (`runtime.supervisor.hang_reports`). The report is for people: no decision reads it.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Sequence

import msgspec

from sglang_kevlar.core.evidence import site_of

#: Limits of a report's text. The stacks of the odd processes come first.
MAX_STACKS, MAX_REPORT_CHARS = 8, 32_000
#: A stack with a frame in these packages is in a collective, or in a transfer between ranks.
_COMMUNICATION = ("torch/distributed/", "sglang/srt/distributed/")
#: by state in /proc/PID/stat
_STOPS = {"T": "stopped by a signal", "t": "stopped by a debugger"}


class Frame(msgspec.Struct, frozen=True, array_like=True):
    file: str
    line: int
    function: str

    def __str__(self) -> str:
        return f"{self.file}:{self.line} in {self.function}"


class Collective(msgspec.Struct, frozen=True):
    """The last operation that a rank has begun in one of PyTorch's process groups."""

    process_group: str
    #: counts the process group's collectives, or its sends and receives
    number: int
    #: with the shapes of its inputs
    operation: str
    is_finished: bool

    def __str__(self) -> str:
        return f"#{self.number} {self.operation}, {'finished' if self.is_finished else 'not finished'}"


class Stacks(msgspec.Struct, frozen=True):
    """What a process tells of itself."""

    #: of the main thread, innermost first; empty if the process has told nothing
    main: tuple[Frame, ...] = ()
    #: the name of each other thread, and where it is
    threads: tuple[tuple[str, Frame], ...] = ()
    collectives: tuple[Collective, ...] = ()


class Snapshot(msgspec.Struct, frozen=True, kw_only=True):
    """One process of an epoch, at the time of a report."""

    name: str
    pid: int
    #: empty on the host that writes the report
    host: str = ""
    #: whether its heartbeat is recent
    makes_progress: bool = False
    #: the phase of its last heartbeat, and for how long that has lasted
    phase: str = ""
    #: its state in /proc/PID/stat
    state: str = "S"
    #: whether it has run Python code to answer; otherwise its ``stacks`` are empty, or come from a signal handler
    has_answered: bool = True
    stacks: Stacks = Stacks()

    @property
    def is_communicating(self) -> bool:
        return any(package in frame.file for frame in self.stacks.main for package in _COMMUNICATION)

    @property
    def waits_for_gpu(self) -> bool:
        return any("torch/cuda/" in frame.file and frame.function == "synchronize" for frame in self.stacks.main)

    @property
    def whereabouts(self) -> str:
        """Continues "the process is"."""
        if self.state in _STOPS:
            return _STOPS[self.state]
        if self.stacks.main:
            return f"at {self.stacks.main[0]}"
        return "in native code that holds the GIL, or without CPU time"


class HangReport(msgspec.Struct, frozen=True):
    #: as counted on the group's host
    epoch: int
    #: one line that names the odd processes, and where they are
    summary: str
    #: the summary, the stacks and the collectives, as in the supervisor's log
    text: str


def write_report(epoch: int, snapshots: Sequence[Snapshot], missing: Sequence[str] = ()) -> HangReport:
    """``missing``: the nodes whose snapshots have not come."""
    late = [each for each in snapshots if not each.makes_progress]
    odd = _odd_processes(late)
    summary = "; ".join([_summary(late, odd), *(f"{node} has not answered" for node in missing)])
    lines = [summary, *_stack_lines(late, odd)]
    if running := [each for each in snapshots if each.makes_progress]:
        lines.append(f"  Making progress: {_names(running)}")
    lines += _collective_lines(snapshots)
    return HangReport(epoch, summary, "\n".join(lines)[:MAX_REPORT_CHARS])


def _odd_processes(late: Sequence[Snapshot]) -> list[Snapshot]:
    """Those for which the others presumably wait. Empty if none stands out."""
    if stopped := [each for each in late if each.state in _STOPS]:
        return stopped
    # No rank's step waits for the detokenizer, and the detokenizer beats while it waits for the ranks.
    detokenizers = [each for each in late if site_of(each.name) == "detokenizer"]
    ranks = [each for each in late if site_of(each.name) == "rank"]
    candidates = [each for each in ranks if not each.is_communicating] or ranks
    most_wait_for_gpu = 2 * len(candidates) > len(ranks) and all(each.waits_for_gpu for each in candidates)
    if most_wait_for_gpu:  # presumably in a collective that another rank has not launched
        candidates = ranks
    # A rank may also wait for the others through its GPU, in any line. So the most common stack is the innocent one.
    places = _grouped(candidates, _place)
    most = max(map(len, places), default=0)
    if minority := [each for place in places if len(place) < most for each in place]:
        return detokenizers + minority
    stands_out = len(candidates) < len(ranks) or len(ranks) == 1
    return detokenizers + (candidates if stands_out else [])


def _summary(late: Sequence[Snapshot], odd: Sequence[Snapshot]) -> str:
    if not late:
        return "all processes make progress again"
    places = _grouped(odd or late, lambda each: each.whereabouts)
    parts = [f"{_names(each)} {'is' if len(each) == 1 else 'are'} {each[0].whereabouts}" for each in places]
    return ("" if odd else "no rank stands out: ") + "; ".join(parts[:MAX_STACKS])


def _stack_lines(late: Sequence[Snapshot], odd: Sequence[Snapshot]) -> list[str]:
    places = sorted(_grouped(late, _place), key=lambda place: (place[0] not in odd, len(place)))
    lines = []
    for place in places[:MAX_STACKS]:
        first = place[0]
        members = ", ".join(f"{each.name} (pid {each.pid}{each.host and ' on '}{each.host})" for each in place)
        lines.append(f"  {', '.join(filter(None, [members, first.phase, _condition(first)]))}:")
        lines += _frame_lines(first.stacks.main, above=() if place is places[0] else places[0][0].stacks.main)
        if first in odd:  # its main thread may wait for one of the others
            lines += [f"      Thread {name}: {frame}" for name, frame in first.stacks.threads]
    if others := [each for place in places[MAX_STACKS:] for each in place]:
        lines.append(f"  With other stacks: {_names(others)}")
    return lines


def _condition(snapshot: Snapshot) -> str:
    if snapshot.state in _STOPS:
        return _STOPS[snapshot.state]
    if snapshot.state == "D":
        return "blocked in the kernel (state D)"
    if not snapshot.has_answered:
        return "runs no Python code"
    return "in a call to other ranks" if snapshot.is_communicating else ""


def _frame_lines(stack: tuple[Frame, ...], above: tuple[Frame, ...]) -> list[str]:
    """Leaves out the outer frames that the stack shares with the one ``above``."""
    shared = 0
    while shared < min(len(stack), len(above)) and stack[-1 - shared] == above[-1 - shared]:
        shared += 1
    lines = [f"      {frame}" for frame in stack[: len(stack) - shared]]
    if shared:
        lines.append(f"      ({shared} outer frames as in the first stack)")
    return lines or ["      (no stack)"]


def _collective_lines(snapshots: Sequence[Snapshot]) -> list[str]:
    by_group: dict[str, dict[Collective, list[Snapshot]]] = {}
    for snapshot in snapshots:
        for last in () if snapshot.makes_progress else snapshot.stacks.collectives:
            by_group.setdefault(last.process_group, {}).setdefault(last, []).append(snapshot)
    lines = []
    for process_group, operations in by_group.items():
        lines.append(f"  Last collective in process group {process_group}:")
        lines += [f"      {_names(ranks)}: {last}" for last, ranks in operations.items()]
    return lines


def _place(snapshot: Snapshot) -> Hashable:
    return site_of(snapshot.name), snapshot.stacks.main, _condition(snapshot)


def _grouped(snapshots: Iterable[Snapshot], key: Callable[[Snapshot], Hashable]) -> list[list[Snapshot]]:
    groups: dict[Hashable, list[Snapshot]] = {}
    for snapshot in snapshots:
        groups.setdefault(key(snapshot), []).append(snapshot)
    return list(groups.values())


def _names(snapshots: Iterable[Snapshot]) -> str:
    return ", ".join(f"{each.name} on {each.host}" if each.host else each.name for each in snapshots)
