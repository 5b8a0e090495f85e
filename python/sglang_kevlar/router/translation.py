"""Turns sglang-router's flags into those of our server, and says what becomes of each."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from sglang_kevlar.config import flag_errors
from sglang_kevlar.router.flags import FLAGS, ONLY_SGLANG, Fate, RouterFlag

#: SGLang's names for the parsers of tool calls
_TOOL_PARSERS = {
    "deepseek": "deepseekv3",
    "glm45_moe": "glm45",
    "glm47_moe": "glm47",
    "kimik2": "kimi_k2",
    "llama": "llama3",
    "minimax_m2": "minimax-m2",
    "qwen_coder": "qwen3_coder",
}

_REASONING_PARSERS = {"deepseek_r1": "deepseek-r1", "qwen3_thinking": "qwen3-thinking"}


class _ValueFateError(Exception):
    """This value of a flag has another fate than the flag."""

    def __init__(self, fate: Fate, says: str) -> None:
        super().__init__(says)
        self.fate = fate


def _operators_key(keys: Sequence[tuple[str, str, str, str]]) -> str | None:
    admins = [key for _, _, key, role in keys if role == "admin"]
    if len(admins) > 1:
        raise _ValueFateError("refused", "there is one key for operators, and this names several admins")
    return admins[0] if admins else None


def _backend(name: str) -> str:
    if name != "sglang":
        raise _ValueFateError("refused", ONLY_SGLANG)
    return name


def _tool_parser(name: str) -> str:
    if name in ("json", "passthrough"):
        raise _ValueFateError("without effect", "SGLang has no such parser, so that of the servers counts")
    return _TOOL_PARSERS.get(name, name)


def _model(path: str) -> str:
    """Manifests name the servers' folder, which the router there does not need."""
    if flag_errors.missing(path):
        raise _ValueFateError("without effect", f"{path} is not on this host, so what the servers say counts")
    return path


def _policy(name: str) -> str:
    return {"consistent_hashing": "manual", "prefix_hash": "cache_aware", "bucket": "cache_aware"}.get(name, name)


def _labels(labels: Mapping[str, str]) -> list[str]:
    return [f"{key}={value}" for key, value in labels.items()]


#: How the values of some flags are written here. None: the flag is left out. Each may raise _ValueFateError.
_VALUES: dict[str, Callable[[Any], Any]] = {
    "--host": lambda host: host.strip("[]"),
    "--policy": _policy,
    "--prefill-policy": _policy,
    "--decode-policy": _policy,
    "--selector": _labels,
    "--prefill-selector": _labels,
    "--decode-selector": _labels,
    "--pd-disaggregation": lambda _: None,
    "--prefill": lambda servers: [url for url, _ in servers],
    "--retry-max-retries": lambda tries: max(0, tries - 1),  # the first try counts there
    "--max-concurrent-requests": lambda most: most or -1,
    "--cb-failure-threshold": lambda failures: max(1, failures),
    "--log-level": lambda level: "warning" if level == "warn" else level,
    "--model-path": _model,
    "--tokenizer-path": lambda path: path.removesuffix("/tokenizer.json"),
    "--tool-call-parser": _tool_parser,
    "--reasoning-parser": lambda name: _REASONING_PARSERS.get(name, name),
    "--control-plane-api-keys": _operators_key,
    "--backend": _backend,
}


_SERVERS = ("--worker-urls", "--prefill", "--decode")


class Note(msgspec.Struct, frozen=True):
    """What becomes of one flag."""

    flag: str
    fate: Fate
    #: empty: it does the same as with sglang-router
    says: str

    def __str__(self) -> str:
        return f"{self.flag}: {self.says}" if self.says else self.flag


class Translation(msgspec.Struct, frozen=True):
    #: for `launch_server`
    argv: list[str]
    notes: list[Note]

    @property
    def problem(self) -> str | None:
        """Why the router must not start."""
        return next((str(note) for note in self.notes if note.fate == "refused"), None)


def translate(values: Mapping[str, Any]) -> Translation:
    """``values``: fields of `RouterArgs` that were set."""
    argv: list[str] = []
    notes: list[Note] = []
    servers: list[str] = []
    for flag in FLAGS:
        value = values.get(flag.field)
        if value is None or value is False or value in ([], {}):
            continue
        note = note_of(flag)
        try:
            value = _VALUES.get(flag.name, lambda as_it_is: as_it_is)(value)
        except _ValueFateError as other:
            note = Note(flag.name, other.fate, str(other))
        if flag.name in _SERVERS:
            servers += value
        elif note.fate == "obeyed" and value is not None:
            argv += _written(flag, value)
        notes.append(note)
    if servers:
        argv += ["--worker-urls", *servers]
    return Translation(argv, notes)


def note_of(flag: RouterFlag) -> Note:
    same = flag.becomes.replace("{}", "...")
    return Note(flag.name, flag.fate, f"{flag.says} ({same})" if flag.says and same else flag.says or same)


def _written(flag: RouterFlag, value: Any) -> list[str]:
    words: list[str] = []
    for word in (flag.becomes or (flag.name if value is True else f"{flag.name} {{}}")).split():
        if word != "{}":
            words.append(word)
        elif isinstance(value, list):
            words += map(str, value)
        else:
            words[-1] += f"={value}"  # so that it may begin with a dash
    return words


def report(notes: Sequence[Note] | None = None) -> str:
    """The three lists of ``--check``. Without notes they have all flags."""
    shown = [note_of(flag) for flag in FLAGS] if notes is None else list(notes)
    given = [] if notes is None else [note.flag for note in notes]
    unsaid = [Note(f.name, "different", f"if not given, {f.otherwise}") for f in FLAGS if f.otherwise]
    shown += [note for note in unsaid if note.flag not in given]
    fates: tuple[Fate, ...] = ("obeyed", "different", "without effect", "refused")
    lists = {fate: [f"  {note}" for note in shown if note.fate == fate] for fate in fates}
    return "\n".join(
        "\n".join([f"{fate}:", *(lines or ["  none"])]) for fate, lines in lists.items() if lines or fate != "refused"
    )
