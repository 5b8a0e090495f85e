"""Derives the flags of the servers under test from a production command line."""

from __future__ import annotations

import re
import shlex
from collections.abc import Collection, Mapping, Sequence
from typing import TypeAlias

#: each flag with its values
Flags: TypeAlias = dict[str, list[str]]

#: The servers are private to the test. These flags would expose them, or tie them to a production server.
_IGNORED = re.compile(
    r"--((prometheus-)?host|((admin|nccl|prometheus|gated-launch)-)?port|(admin-)?api-key|ssl-.*|enable-ssl-refresh"
    r"|dist-init-addr|run-dir|listen|peers|config|kv-events-config|load-publish-endpoint)"
)
#: With these, a second replica may not fit the host (`config.group_count`), so it takes --worker-groups.
_FOR_ONE_REPLICA = {"--enable-hierarchical-cache", "--cpu-offload-gb", "--numa-node", "--weight-cache-socket"}
_REFUSED = {
    "--dry-run": "verify has no dry run; check these flags with sglang-kevlar serve",
    "--stock": "verify starts unmodified SGLang by itself",
    "--is-embedding": "verify needs a model that generates text",
    "--prefill-groups": "verify has no baseline for PD disaggregation",
    "--standby-groups": "verify needs all replicas to serve requests",
}
_HARMLESS_VALUE = re.compile(r"-?\d{1,9}(\.\d+)?[KMG]?|on|off|auto|cpu|cuda")


def parse(argv: Sequence[str]) -> Flags:
    """The last occurrence of a flag counts, as in SGLang. Raises ValueError."""
    flags: Flags = {}
    values: list[str] = []
    for word in argv:
        if word.startswith("--"):
            name, equals, value = word.partition("=")
            values = flags[name] = [value] if equals else []
        else:
            values.append(word)
    if refused := sorted(_REFUSED.keys() & flags):
        raise ValueError(f"{refused[0]}: {_REFUSED[refused[0]]}")
    if _number(flags, "--nnodes") > 1:
        raise ValueError("--nnodes: verify starts its servers on this host alone")
    return {name: values for name, values in flags.items() if not _IGNORED.fullmatch(name)}


def split_replicas(flags: Flags, gpus: int) -> tuple[int, Flags]:
    """The number of replicas that a server would start, and the flags of one. ``gpus``: 0 on CPUs."""
    counts = {"--worker-groups"} if "--enable-dp-attention" in flags else {"--worker-groups", "--dp-size"}
    replicas = max(_number(flags, name) for name in counts)
    if _number(flags, "--worker-groups") < 1:
        raise ValueError("--worker-groups: verify needs a replica on this host")
    if replicas == 1 and flags.keys().isdisjoint({"--worker-groups", *_FOR_ONE_REPLICA}):
        usable = len(range(_number(flags, "--base-gpu-id", 0), gpus, _number(flags, "--gpu-id-step")))
        replicas = 2 if not gpus or usable >= 2 * _number(flags, "--tp-size") * _number(flags, "--pp-size") else 1
    return replicas, {name: values for name, values in flags.items() if name not in counts}


def _number(flags: Flags, name: str, default: int = 1) -> int:
    return int(flags[name][0]) if name in flags else default


def faster_recoveries(flags: Flags, on_gpus: bool) -> list[Flags]:
    """The recovery methods that ``flags`` leave off (docs/design/recovery.md)."""

    def is_set(name: str, values: list[str]) -> bool:
        return flags.get(name) == values if on_gpus else flags.get(name) != ["off"]

    methods = ["--keep-kv on", "--keep-kv on --next-epoch on", "--reform on --spare-ranks 1"]
    # A trial costs two starts. Other flags that rule the daemons out are rare, or depend on the model.
    are_daemons_ruled_out = "--speculative-algorithm" in flags or flags.get("--keep-kv") == ["on"]
    if on_gpus and not are_daemons_ruled_out and flags.get("--weight-cache-mode") != ["client"]:
        methods.insert(0, "--weight-cache-mode daemon")
    parsed = (parse(method.split()) for method in methods)
    return [method for method in parsed if not all(is_set(*flag) for flag in method.items())]


def words(flags: Flags) -> list[str]:
    return [word for name, values in flags.items() for word in (name, *values)]


def redacted(flags: Flags, choices: Mapping[str, Collection[object]]) -> str:
    """Without any free text, which may be a key, a path or a host name. ``choices``: the fixed values of flags."""

    def shown(name: str, value: str) -> str:
        is_secret = name.endswith(("-key", "-token", "-password", "-secret", "-label"))
        return (
            value if value in choices.get(name, ()) or (_HARMLESS_VALUE.fullmatch(value) and not is_secret) else "..."
        )

    return shlex.join(words({name: [shown(name, value) for value in values] for name, values in flags.items()}))
