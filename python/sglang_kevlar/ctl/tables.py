"""Formats the server's status as human-readable tables."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from sglang_kevlar.core.recovery import METHOD_NAMES

Json = dict[str, Any]
_MAX_CELL_CHARS = 60
_FINDINGS_SHOWN = 5
_AUDIT_KINDS = {"kv": "KV cache", "known_answer": "known answer"}


def format_groups(status: Json) -> str:
    engine = f"on SGLang {_cell(status['upstream'])}" if status.get("upstream") else "without SGLang"
    lines = [
        f"SGLang-Kevlar {_cell(status.get('version'))} {engine}, up "
        f"{_seconds(status.get('uptime_s'))}, {_waiting(status)}",
        "",
        _groups(status["groups"]),
    ]
    if len({group.get("version") for group in status["groups"]} - {None, ""}) > 1:
        lines += ["", "groups run different versions: " + ", ".join(_version(group) for group in status["groups"])]
    lines += _commits_and_replaced_weights(status)
    lines += _siblings(status.get("siblings"))
    lines += _adapters(status.get("adapters", {}))
    if coverage := status.get("relay_resume"):
        lines += ["", _relay_resume(coverage)]
    if (update := status.get("weights")) is not None:
        lines += ["", _update(update)]
    lines += map(_finding, (status.get("integrity") or {}).get("findings", [])[-_FINDINGS_SHOWN:])
    lines += [
        f"group {_cell(group.get('id'))}: {_cell(group['cause'], 400)}"
        for group in status["groups"]
        if group.get("cause")
    ]
    lines += map(_batch_limit, status.get("batch_limits", []))
    if off := [row for row in status.get("features", []) if row["state"] != "on"]:
        lines += ["", format_features(off)]
    if quarantined := [device for device in status.get("devices", []) if device["state"] == "quarantined"]:
        lines += ["", _devices(quarantined)]
    lines += [_layout(layout) for layout in status.get("layouts", []) if layout["displaced"] or layout["reason"]]
    return "\n".join(lines)


def _groups(groups: Sequence[Json]) -> str:
    head = ["GROUP", "ROLE", "STATE", "EPOCH", "PIDS", "RUNNING", "QUEUED"]
    head += ["KV REPLICA", "LAG", "WEIGHTS", "HOST", "LINK", "KV COVERED"]
    rows = [_group(group) for group in groups]
    if any(group.get("protection") for group in groups):
        head.append("PROTECTION")
        rows = [[*row, _cell(group.get("protection"))] for row, group in zip(rows, groups, strict=True)]
    return _table(head, rows)


def _waiting(status: Json) -> str:
    reasons = ", ".join(f"{_cell(reason)}: {_cell(count)}" for reason, count in status.get("waiting", {}).items())
    return f"{_cell(status.get('held', 0))} requests waiting" + (f" ({reasons})" if reasons else "")


def _siblings(siblings: Json | None) -> list[str]:
    if not siblings:
        return []
    lent = {row["name"]: row["requests"] for row in siblings["lends_to"]}
    rows = []
    for row in siblings["borrows_from"]:
        counts = [row["requests"], lent.pop(row["name"], None)]
        state = row["reason"] or ("lends, and holds this server's KV" if row["holds_kv"] else "lends")
        rows.append([_cell(row["name"], 80), _cell(row["address"], 60), *map(_cell, counts), _cell(state, 400)])
    rows += ([_cell(name, 80), "-", "-", _cell(requests), "only borrows"] for name, requests in lent.items())
    rows += (["-", _cell(row["address"], 60), "-", "-", _cell(row["reason"], 400)] for row in siblings["unused"])
    head = ["SIBLING", "ADDRESS", "BORROWED", "LENT", "STATE"]
    lines = [_table(head, rows) if rows else f"no siblings: --siblings lists {_cell(siblings['listed'])} addresses"]
    for verb in ("borrowing", "lending"):
        if reason := siblings[f"why_not_{verb}"]:
            lines.append(f"this server is not {verb}: {_cell(reason, 200)}")
    if reason := siblings.get("why_no_kv_holder"):
        lines.append(f"no sibling holds this server's KV: {_cell(reason, 200)}")
    return ["", *lines]


def _adapters(adapters: Json) -> list[str]:
    """Adapters that are on the same groups share a line."""
    names_by_groups: dict[str, list[str]] = {}
    for name, adapter in adapters.items():
        names_by_groups.setdefault(", ".join(map(_cell, adapter["groups"])) or "none", []).append(name)
    lines = [
        f"LoRA adapters on groups {groups} ({len(names)}): {_cell(', '.join(names), 200)}"
        for groups, names in names_by_groups.items()
    ]
    failures = [(group, name, why) for name, each in adapters.items() for group, why in each["errors"].items()]
    for group, name, why in failures[:_FINDINGS_SHOWN]:
        lines.append(f"group {_cell(group)} cannot load {_cell(name, 80)}: {_cell(why, 200)}")
    return ["", *lines] if lines else []


def _batch_limit(limit: Json) -> str:
    until = "until `ctl disable batch-limit`" if limit["permanent"] else "for now"
    return f"group {_cell(limit['group'])} runs smaller batches {until}, as with {_cell(limit['flags'], 200)}"


def _commits_and_replaced_weights(status: Json) -> list[str]:
    lines = [f"{_cell(name, 200)} is commit {_cell(commit, 40)}" for name, commit in status.get("commits", {}).items()]
    for group in status["groups"]:
        if group.get("weights_replaced"):
            lines.append(f"group {_cell(group.get('id'))} has other weights, because the model's files were replaced")
    return ["", *lines] if lines else []


def format_features(features: Sequence[Json]) -> str:
    fields = ["group", "feature", "state", "cause", "reason"]
    rows = [[_cell(row[name], 200) for name in fields] for row in features]
    return (
        _table([name.upper() for name in fields], rows) if rows else "none: no worker group has reported its features"
    )


def format_devices(status: Json) -> str:
    if not status.get("devices"):
        return "none: this server has no GPUs, or runs with --device-failover off"
    return "\n".join([_devices(status["devices"]), "", *map(_layout, status["layouts"])])


def format_names(what: str, names: Sequence[str]) -> str:
    return "\n".join(f"{what} {_cell(name, 200)}" for name in names)


def _devices(devices: Sequence[Json]) -> str:
    rows = [
        [
            *(_cell(device[name]) for name in ("host", "index", "uuid", "state")),
            _cell(device["group"] or ("spare" if device["spare"] else None)),
            _cell(device["reason"], 200),
        ]
        for device in devices
    ]
    return _table(["HOST", "GPU", "UUID", "STATE", "GROUP", "REASON"], rows)


def _layout(layout: Json) -> str:
    text = f"group {_cell(layout['group'])}: {_cell(layout['layout'] or 'no GPUs')}"
    if layout["displaced"]:
        is_whole = layout["layout"] == layout["configured"]
        text += " on other GPUs" if is_whole else f" instead of {_cell(layout['configured'])}"
    return text + (f"; {_cell(layout['reason'], 1000)}" if layout["reason"] else "")


def _relay_resume(coverage: Json) -> str:
    rows = [[_cell(path, 40), *map(_cell, parts.values())] for path, parts in coverage.items()]
    table = _table(["RELAYED STREAM", "TEXT", "TOOL CALLS", "JSON SCHEMA"], rows)
    if any("replay" in parts.values() for parts in coverage.values()):
        table += "\nreplay: a crash ends the stream with an error, unless another worker repeats the same output"
    return table


def _finding(finding: Json) -> str:
    audit = f"{_cell(_AUDIT_KINDS.get(finding['kind']))} audit at {_cell(finding['at'])}"
    result = f"{_cell(finding['state'])}; {_cell(finding['requests'])} requests affected"
    return f"group {_cell(finding['group'])}: silent corruption ({audit}): {result}"


def _update(update: Json) -> str:
    details = f"{_cell(update['state'])}, {_seconds(update['seconds'])}"
    if update["state"] == "running":
        details += f"; {_cell(update['doing'], 200)}; {progress(update)}"
    elif update["error"]:
        details += f": {_cell(update['error'], 400)}"
    return f"weights of {_cell(update['model_path'], 200)}, rolling update: {details}"


def progress(update: Json) -> str:
    """Describe the progress of a rolling weight update."""
    left = ", ".join(f"group {group}" for group in update["groups_left"]) or "none"
    return f"still to update: {left}; requests on the old weights: {update['requests_left']}"


def restarts(results: Sequence[Json]) -> str:
    """Describe the results of `Maintenance.restart`."""
    lines = []
    if own := [str(each["group"]) for each in results if not each["external"]]:
        lines.append(f"restarted: {', '.join(own)}")
    if external := [str(each["group"]) for each in results if each["external"]]:
        lines.append(
            f"only migrated the requests of: {', '.join(external)}. The router cannot restart an external worker: "
            "drain the worker, restart it yourself, and undrain it."
        )
    return "\n".join(lines)


def _group(group: Json) -> list[str]:
    pids, shadow = group.get("pids") or {}, group.get("shadow") or {}
    processes = [pids.get("supervisor"), *(pids.get("ranks") or []), pids.get("detokenizer")]
    state = _cell(group.get("state"))
    if (left := group.get("grace_left_s")) is not None and group.get("running"):
        state += f" (migrates in {_seconds(left)})" if left else " (migrating)"
    if group.get("slowdown"):
        state += f" ({_cell(group['slowdown'])}x slower)"
    lag = f"{_cell(shadow['lag_tokens'])} tok" if shadow.get("lag_tokens") is not None else "-"
    name = _cell(group.get("id"))
    if group.get("name") not in (None, str(group.get("id"))):
        name += f" {_cell(group['name'])}"
    return [
        name,
        _cell(", ".join(filter(None, (group.get("role"), group.get("work"))))),
        state,
        _cell(group.get("epoch")),
        " ".join(str(pid) for pid in processes if pid) or "-",
        _cell(group.get("running")),
        _cell(group.get("queued")),
        _cell(shadow.get("to")),
        lag,
        _cell(group.get("weight_version")),
        _cell(group.get("host")),
        _cell(group.get("link")),
        f"{shadow['coverage']:.0%}" if isinstance(shadow.get("coverage"), float) else "-",
    ]


def _version(group: Json) -> str:
    return f"{_cell(group.get('id'))} has {_cell(group.get('version'))}"


def format_failovers(failovers: Sequence[Json]) -> str:
    if not failovers:
        return "none"
    head = ["TIME", "GROUP", "CAUSE", "DETECTION", "MIGRATED", "RECOMPUTED", "REUSED", "STALL P50", "MAX"]
    head += ["SAVED", "LOST", "ABORTED", "RECOVERY"]
    return "\n".join([_table(head, [_failover(failover) for failover in failovers]), *_borrowed(failovers)])


def _borrowed(failovers: Sequence[Json]) -> list[str]:
    return [
        f"{_cell(failover.get('at'))}: {_cell(requests)} resumed on sibling {_cell(name, 80)}"
        for failover in failovers
        for name, requests in failover.get("borrowed", {}).items()
    ]


def _failover(failover: Json) -> list[str]:
    stall = failover.get("stall_ms") or {}
    node = f" on {_cell(failover['host'])}" if failover.get("host") else ""
    return [
        _cell(failover.get("at")),
        _cell(failover.get("group")) + node,
        _cell(failover.get("cause")),
        _milliseconds(failover.get("detect_ms")),
        *(_cell(failover.get(name)) for name in ("redirected", "recomputed_tokens", "restored_tokens")),
        *(_milliseconds(stall.get(name)) for name in ("p50", "max")),
        _cell(failover.get("saved")),
        _cell(failover.get("lost", failover.get("refused"))),  # an older server counts only its own refusals
        _cell(failover.get("aborted")),
        _recovery(failover.get("recovery") or {}),
    ]


def _recovery(recovery: Json) -> str:
    method = METHOD_NAMES.get(recovery.get("method", ""), recovery.get("method"))
    return _cell(f"{method} ({recovery['explanation']})" if recovery.get("explanation") else method, 200)


def format_last_hang(failovers: Sequence[Json]) -> str:
    """A closing line for the list of failovers; empty if none has a hang report."""
    last = next((each for each in reversed(failovers) if each.get("hang_report")), None)
    if last is None:
        return ""
    return (
        f"\nThe last hang, at {_cell(last['at'])} on group {_cell(last['group'])}: "
        f"{_cell(last['hang_report']['summary'], 400)} (--json shows the stacks)"
    )


def format_last_stall(status: Json) -> str:
    """A closing line for the list of failovers; empty if no stream has stalled without one."""
    if not (stalls := status.get("standstills")):
        return ""
    last = stalls[-1]
    return (
        f"\nStalls without a failover: {len(stalls)} (`standstills` in /kevlar/status). The last ended at "
        f"{_cell(last['at'])} on group {_cell(last['group'])}: {_cell(last['meanwhile'], 200)}"
    )


def format_audits(audits: Sequence[Json]) -> str:
    rows = [
        [
            _cell(audit.get("group")),
            _cell(_AUDIT_KINDS.get(audit["kind"])),
            *(_cell(audit.get(name), 120) for name in ("result", "difference", "threshold", "reason")),
        ]
        for audit in audits
    ]
    return _table(["GROUP", "AUDIT", "RESULT", "DIFFERENCE", "THRESHOLD", "REASON"], rows)


def _table(head: list[str], rows: list[list[str]]) -> str:
    widths = [max(len(row[column]) for row in (head, *rows)) for column in range(len(head))]
    lines = ["  ".join(cell.ljust(width) for cell, width in zip(row, widths, strict=True)) for row in (head, *rows)]
    return "\n".join(line.rstrip() for line in lines)


def _cell(value: Any, width: int = _MAX_CELL_CHARS) -> str:
    """Return one line of printable text. Names and causes come from other hosts and must not control the terminal."""
    if value is None or value == "":
        return "-"
    text = "".join(char if char.isprintable() else "?" for char in str(value))
    return text if len(text) <= width else text[: width - 3] + "..."


def _milliseconds(value: Any) -> str:
    return "-" if value is None else f"{value:.1f} ms"


def _seconds(value: Any) -> str:
    if value is None:
        return "-"
    if value < 120:
        return f"{value:.0f} s"
    return f"{value / 60:.0f} min" if value < 7200 else f"{value / 3600:.1f} h"
