"""Says which results fail the run. Times are reported, and not judged."""

from __future__ import annotations

from typing import Any

from sglang_kevlar.verify.server.checks import MIN_TOLERANCE

#: One result. It has one of the keys "overhead", "fault", "server" and "scenario", which names what was measured.
Row = dict[str, Any]


def problems_of(row: Row) -> list[str]:
    if "scenario" in row:
        return [f"{row['scenario']}: {row['error']}"]
    if "server" in row:
        return [f"{row['server']}: {alarm}" for alarm in row["alarms"]]
    if "fault" not in row:
        return []
    found = {
        f"{len(row['lost'])} responses were lost: {row['lost'][:1]}": row["lost"],
        "no stream was resumed": not row["resumed"],
        f"a token is {row['deviation']:.1f} nats from the best one": row["deviation"] > MIN_TOLERANCE,
        f"{row['changed']} responses differ from failure-free ones": row["changed"],
    }
    return [f"{row['fault']}: {problem}" for problem, holds in found.items() if holds]
