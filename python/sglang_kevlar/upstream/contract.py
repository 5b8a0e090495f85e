"""Checks that SGLang still has everything that we rely on.

Each name that we import, call, override or read is a *seam*. ``adapter/seams_1_0_2.txt`` lists them all and documents
the syntax; the tables of older releases are diffs against it. If an essential seam has changed, the process does not
start (`check`). If an optional seam has changed, its feature is disabled (`holds`), so a new release works on its first
day. A flag, a failed self-check or a crash disables a feature in the same way (`set_switched_off`).
``scripts/check_upstream.py`` checks the same tables against the source of a release that is not installed.
"""

from __future__ import annotations

import dis
import importlib
import inspect
import logging
import re
from collections.abc import Iterable, Iterator
from functools import cache
from types import CodeType, FunctionType
from typing import Any, Literal, Protocol

import msgspec

from sglang_kevlar.upstream.releases import (
    UpstreamMismatchError,
    base_of,
    how_to_install,
    release,
    table_text,
    tested_version,
)

logger = logging.getLogger(__name__)

#: The optional features, each with what it means for the operator when the feature is off.
OPTIONAL = {
    "kv-reuse": "KV cache persistence and replication are off, and resumed requests are recomputed",
    "kv-replication": "KV cache replication is off, so resumed requests may be recomputed",
    "kv-promotion": "Replicated KV is not used, so resumed requests may be recomputed",
    "kv-copy-kernel": "Replicated KV is copied layer by layer, which takes more of the scheduler's time",
    "persistent-kv": "The KV pool is not persistent, whatever --keep-kv says",
    "forced-decode": "The last tokens of a resumed request are prefilled, which rounds differently in half precision",
    "batch-limit": "A worker group that load has crashed keeps running batches of the same size",
    "stuck-watch": "A scheduler that loops but admits no request is not restarted",
    "self-check": "Optional features run without having been checked on this model and device",
    "warm-standby": "No warm standby is prepared, so a crashed worker group takes longer to restart",
    "reset": "After an exception, a worker group without a warm standby loads its weights again",
    "kv-transfer": "SGLang's KV transfer is not used between prefill and decode groups",
    "exact-speculation": "With speculative decoding, a seeded request may get other tokens after a failover",
    "sampling-guard": "A request without any possible token crashes its worker group",
    "sampling-kernel": "The sampling guard launches a dozen operations in each step instead of two kernels",
    "logit-processor-guard": "An exception in a custom logit processor crashes its worker group",
    "slow-grammar-guard": "A request with a very slow grammar is not aborted",
    "profiler-guard": "A profile that fails crashes its worker group",
    "adapter-check": "LoRA adapters are not checked against the model when they are loaded",
    "adapter-copies": "A restarted worker group needs the original files of all LoRA adapters, and does not check them",
    "hub-pins": "A model's name on the Hub is resolved again at each restart, which may load a newer commit",
    "update-preload": "After an update from disk, a restart first loads the launch's weights, and needs their files",
    "weight-daemons": "--weight-cache-mode daemon starts no daemons, so a restart loads the weights again",
    "file-pins": "A restarted process reads the tokenizer, template and configuration from the model's folder again",
    "weights-guard": "KV outlives a restart even if the weights cannot be identified, and so may have changed",
    "streams-first": "Resumed streams may wait behind new requests, and requests behind health probes and audits",
    "capacity-reports": "Free KV is estimated, so a queued request may move later, or to a group that is full",
    "probe-metrics": "SGLang's scheduler metrics and /v1/loads include health probes and audits",
    "stream-fast-path": "Text-only streams go through SGLang's endpoints, which takes more CPU time per token",
    "endpoint-threads": "Large chat requests are rendered on the event loop, and stall other streams meanwhile",
    "path-labels": "Each unknown path that a client requests adds series to /metrics",
    "tool-call-text": "Some parsers drop text that is streamed in one chunk with the start of a tool call",
    "crash-dumps": "The crash of a worker group writes no dump into --crash-dump-folder",
    "schema-cache": "The schemas of tools are validated again for every request",
    "large-batches": "Very large batch requests are prepared in one step, and stall other streams meanwhile",
    "siblings": "--siblings has no effect, so the server neither lends nor borrows",
    "carried-records": "Streams carry no record, so a router resumes them as those of an unmodified SGLang server",
    "settings-reload": "After a rollout, the router needs a restart to pick up the workers' new settings",
    "audits": "KV cache and weights are not audited for silent corruption",
    "known-answer-audit": "KV cache and weights are not audited for silent corruption",
    "kv-audit": "The KV cache is not audited for silent corruption",
    "pipeline-check": "After the loss of a GPU, pipeline stages are tried even for a model that does not support them",
    "pool-choice": "--dry-run does not say whether the KV cache would be replicated",
    "cookbook": "A model that is served without flags gets default flags instead of the cookbook's",
}
#: the features that have the seams of a larger one, and are off with it
_PART_OF = {
    **dict.fromkeys(("kv-replication", "kv-promotion", "persistent-kv", "forced-decode"), "kv-reuse"),
    **dict.fromkeys(("known-answer-audit", "kv-audit"), "audits"),
    "sampling-kernel": "sampling-guard",
}
_switched_off: set[str] = set()


class Shape(msgspec.Struct, frozen=True):
    """The signature, attributes or value that SGLang has under one name."""

    #: the names of a function's parameters; None if it is not a function or they are unknown
    parameters: tuple[str, ...] | None = None
    #: whether the function accepts any further keyword argument
    open_ended: bool = False
    #: the attributes of a class's instances; None if it is not a class
    fields: frozenset[str] | None = None
    value: str | int | None = None


class Source(Protocol):
    """Where to look SGLang up: in the installed package (`InstalledSource`), or in source files."""

    def shape(self, module: str, name: str) -> Shape:
        """Raises ``LookupError``, whose text says what is missing."""


@cache
def declarations(supported: str) -> tuple[Seam, ...]:
    """The seams of one supported release."""
    table = parse_table(table_text("seams", supported))
    base = base_of(supported)
    return (*(() if base is None else without(declarations(base), table.absent)), *table.seams)


def without(seams: Iterable[Seam], absent: set[str]) -> tuple[Seam, ...]:
    """Remove the ``absent`` targets and attributes from ``seams``. Raises ValueError if any of them is not there."""
    matched: set[str] = set()
    remaining = []
    for seam in seams:
        gone = {name for name in seam.fields if f"{seam.target}.{name}" in absent}
        matched |= {f"{seam.target}.{name}" for name in gone}
        if seam.target in absent:
            matched.add(seam.target)
        elif not gone or len(gone) < len(seam.fields):
            remaining.append(
                msgspec.structs.replace(seam, fields=tuple(name for name in seam.fields if name not in gone))
            )
    if unknown := sorted(absent - matched):
        raise ValueError(f"absent seams that are not declared: {', '.join(unknown)}")
    return tuple(remaining)


def check(role: Role) -> None:
    """Check the essential seams of this process role. Raises `UpstreamMismatchError`, which lists all changed seams.

    This imports SGLang's modules.
    """
    if problems := _problems(seam for seam in declarations(tested_version()) if role in seam.roles):
        heading = f"SGLang {release()} has changed what failover depends on:"
        raise UpstreamMismatchError("\n  ".join([heading, *problems]) + f"\n{how_to_install()}")


@cache
def moved(feature: str) -> tuple[str, ...]:
    """What has changed about the seams of an optional feature. This imports SGLang's modules."""
    assert feature in OPTIONAL, feature
    if feature in _PART_OF:
        return moved(_PART_OF[feature])
    return _problems(seam for seam in declarations(tested_version()) if seam.feature == feature)


def set_switched_off(features: Iterable[str]) -> None:
    """Turn exactly these features off in this process, besides those whose seams have moved."""
    _switched_off.clear()
    _switched_off.update(features)
    _switched_off.update(part for part, whole in _PART_OF.items() if whole in _switched_off)


def holds(feature: str) -> bool:
    """Whether an optional feature can be used. All ranks of a worker group get the same result."""
    return feature not in _switched_off and not moved(feature)


def holds_or_warn(feature: str) -> bool:
    """Like `holds`, but logs a warning. Only one process should call this for each feature."""
    if problems := moved(feature):
        logger.warning("%s, because SGLang %s has changed: %s.", OPTIONAL[feature], release(), "; ".join(problems))
    elif feature in _switched_off:
        logger.warning("%s, because of --disable-features %s.", OPTIONAL[feature], feature)
    return holds(feature)


def _problems(seams: Iterable[Seam]) -> tuple[str, ...]:
    return tuple(problem for seam in seams for problem in judge(seam, InstalledSource()))


def judge(seam: Seam, source: Source) -> Iterator[str]:
    """Yield a message for each way in which a seam has changed."""
    try:
        shape = source.shape(seam.module, seam.name)
    except LookupError as error:
        yield f"{seam.target}: {error.args[0]}"
        return
    if (seam.signature is not None or seam.passes) and shape.parameters is None:
        yield f"{seam.target}: is no longer a function"
    elif shape.parameters is not None:
        if seam.signature is not None and shape.parameters != seam.signature:
            yield f"{seam.target}: parameters are {_listed(shape.parameters)}, expected {_listed(seam.signature)}"
        missing = [name for name in seam.passes if name not in shape.parameters]
        if missing and not shape.open_ended:
            yield f"{seam.target}: takes no parameter {_listed(missing)}"
    if seam.fields:
        missing = sorted(set(seam.fields) - (shape.fields or frozenset()))
        if missing:
            yield f"{seam.target}: has no field {_listed(missing)}"
    if seam.equals is not None and shape.value != seam.equals:
        yield f"{seam.target}: is {shape.value!r}, expected {seam.equals!r}"


def _listed(names: Iterable[str]) -> str:
    return f"({', '.join(names)})"


class InstalledSource:
    """Looks SGLang up in the installed package, and imports it.

    The attributes of a class are its members, and those that its methods assign.
    """

    def shape(self, module: str, name: str) -> Shape:
        try:
            value: Any = importlib.import_module(module)
        except ImportError as error:
            raise LookupError(f"module does not import ({type(error).__name__}: {error})") from error
        for part in name.split(".") if name else ():
            try:
                value = inspect.getattr_static(value, part) if inspect.isclass(value) else getattr(value, part)
            except AttributeError:
                raise LookupError("does not exist") from None
        if isinstance(value, (staticmethod, classmethod)):
            value = value.__func__
        if inspect.isclass(value):
            return _class_shape(value)  # type: ignore[arg-type]  # a class is hashable
        if isinstance(value, FunctionType) or callable(value):
            return _function_shape(value)
        return Shape(value=value if isinstance(value, (str, int)) else None)


def assigned_attributes(code: CodeType) -> set[str]:
    """Return the attributes that a function assigns, on any object. `dis` would take seconds for the scheduler."""
    names, high = set(), 0
    for operation, argument in zip(code.co_code[::2], code.co_code[1::2], strict=True):
        if operation == dis.opmap["STORE_ATTR"]:
            names.add(code.co_names[high | argument])
        high = (high | argument) << 8 if operation == dis.EXTENDED_ARG else 0
    return names


@cache
def _class_shape(cls: type) -> Shape:
    fields: set[str] = set()
    for base in cls.__mro__[:-1]:
        fields |= set(vars(base)) | set(getattr(base, "__annotations__", ()))
        for member in vars(base).values():
            function = getattr(member, "__func__", member)
            function = getattr(function, "fget", None) or inspect.unwrap(function)
            if isinstance(function, FunctionType):
                fields |= assigned_attributes(function.__code__)
    fields |= set(getattr(cls, "__struct_fields__", ()))
    call = _function_shape(cls)
    return Shape(parameters=call.parameters, open_ended=call.open_ended, fields=frozenset(fields))


def _function_shape(function: Any) -> Shape:
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError, NameError):  # msgspec resolves annotations that only a type checker can
        return Shape()
    named = tuple(p.name for p in parameters if p.kind not in (p.VAR_POSITIONAL, p.VAR_KEYWORD))
    return Shape(parameters=named, open_ended=any(p.kind is p.VAR_KEYWORD for p in parameters))


# --- the tables

#: The kind of process that uses a seam. Only that process checks it, because the check imports the seam's module.
#: ``prepare`` is the process that resolves the flags, ``cpu`` is a rank on a CPU, and ``client`` is a user's program:
#: one in SGLang's frontend language, or ``sglang serve``.
Role = Literal["prepare", "frontend", "gateway", "rank", "detokenizer", "cpu", "client"]

#: a section heading, or an entry with its indented continuation lines
_ENTRY = re.compile(r"^\[(?P<part>.*)\]|^(?P<module>[\w.]+)(?::(?P<cls>\w+))?(?P<items>.*(?:\n[ ]+.*)*)", re.MULTILINE)
_ITEM = re.compile(r"(?P<ours>def )?(?P<name>[\w.]+)(?:\((?P<parameters>[^)]*)\)| = (?P<value>\w+))?")


class Seam(msgspec.Struct, frozen=True, kw_only=True):
    """A name in SGLang that we import, call, subclass, replace or read."""

    #: ``package.module:Qualified.name``
    target: str
    #: the processes that do not start without the seam
    roles: tuple[Role, ...] = ()
    #: the optional feature that needs the seam, a key of `OPTIONAL`
    feature: str | None = None
    #: The exact names of all parameters, in order. Declared for functions that we override or replace, since SGLang
    #: calls ours.
    signature: tuple[str, ...] | None = None
    #: Parameters that must exist. Declared for functions that we call.
    passes: tuple[str, ...] = ()
    #: attributes that an object must have
    fields: tuple[str, ...] = ()
    #: the value that a constant must have, or None if any value will do
    equals: int | None = None

    @property
    def module(self) -> str:
        return self.target.partition(":")[0]

    @property
    def name(self) -> str:
        return self.target.partition(":")[2]


class Table(msgspec.Struct, frozen=True):
    seams: list[Seam] = []
    #: the targets and attributes of the next newer release that this one lacks, or has in another form
    absent: set[str] = set()


def parse_table(text: str) -> Table:
    """Raises ValueError for a role or feature that does not exist."""
    table, part = Table(), ""
    for entry in _ENTRY.finditer(re.sub(r"^ *#.*\n", "", text, flags=re.MULTILINE)):
        if entry["part"] is not None:
            part = entry["part"]
            continue
        owner = f"sglang.{entry['module']}:{entry['cls'] or ''}"
        names = []
        for item in _ITEM.finditer(entry["items"]):
            target = f"{owner}.{item['name']}" if entry["cls"] else owner + item["name"]
            parameters = tuple((item["parameters"] or "").split())
            if part == "absent":
                table.absent.add(target)
            elif item["parameters"] is None and item["value"] is None and entry["cls"]:
                names.append(item["name"])
            else:
                ours = {"signature": parameters} if item["ours"] else {"passes": parameters}
                value = item["value"] and int(item["value"])
                table.seams.append(_seam(target, part, equals=value, **ours))
        if part == "absent" and not entry["items"].strip():
            table.absent.add(owner)
        elif names or not entry["items"].strip():
            table.seams.append(_seam(owner, part, fields=names))
    return table


def _seam(target: str, part: str, **expected: object) -> Seam:
    kind, _, feature = part.partition(" ")
    if kind == "optional" and feature not in OPTIONAL:
        raise ValueError(f"there is no optional feature {feature!r}")
    use = {"feature": feature} if kind == "optional" else {"roles": part.split()}
    return msgspec.convert({"target": target, **use, **expected}, Seam)
