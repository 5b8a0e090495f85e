"""Translates sglang-router's flags to our server's, and reports how each is handled."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from sglang_kevlar.config import flag_errors
from sglang_kevlar.router.flags import FLAGS, ONLY_SGLANG, RouterFlag, Support

#: SGLang's names for sglang-router's tool-call parsers.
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


class _ValueSupportError(Exception):
    """This particular value is handled differently from the flag in general."""

    def __init__(self, support: Support, remark: str) -> None:
        super().__init__(remark)
        self.support = support


def _admin_key(keys: Sequence[tuple[str, str, str, str]]) -> str | None:
    admins = [key for _, _, key, role in keys if role == "admin"]
    if len(admins) > 1:
        raise _ValueSupportError("refused", "only one admin key is supported, but several were given")
    return admins[0] if admins else None


def _backend(name: str) -> str:
    if name != "sglang":
        raise _ValueSupportError("refused", ONLY_SGLANG)
    return name


def _tool_parser(name: str) -> str:
    if name in ("json", "passthrough"):
        raise _ValueSupportError("without effect", "SGLang has no such parser, so the workers' parser is used")
    return _TOOL_PARSERS.get(name, name)


def _model(path: str) -> str:
    """Manifests often give the workers' model directory, which need not exist on the router's host."""
    if flag_errors.missing(path):
        raise _ValueSupportError("without effect", f"{path} is not on this host, so the workers' model is used")
    return path


def _policy(name: str) -> str:
    return {"consistent_hashing": "manual", "prefix_hash": "cache_aware", "bucket": "cache_aware"}.get(name, name)


def _labels(labels: Mapping[str, str]) -> list[str]:
    return [f"{key}={value}" for key, value in labels.items()]


#: Converters for flag values. A result of None omits the flag. Each may raise _ValueSupportError.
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
    "--retry-max-retries": lambda tries: max(0, tries - 1),  # sglang-router counts the first attempt
    "--max-concurrent-requests": lambda limit: limit or -1,
    "--cb-failure-threshold": lambda failures: max(1, failures),
    "--log-level": lambda level: "warning" if level == "warn" else level,
    "--model-path": _model,
    "--tokenizer-path": lambda path: path.removesuffix("/tokenizer.json"),
    "--tool-call-parser": _tool_parser,
    "--reasoning-parser": lambda name: _REASONING_PARSERS.get(name, name),
    "--control-plane-api-keys": _admin_key,
    "--backend": _backend,
}


_WORKER_FLAGS = ("--worker-urls", "--prefill", "--decode")


class Note(msgspec.Struct, frozen=True):
    """How one flag is handled."""

    flag: str
    support: Support
    #: Empty if the flag behaves as in sglang-router.
    remark: str

    def __str__(self) -> str:
        return f"{self.flag}: {self.remark}" if self.remark else self.flag


class Translation(msgspec.Struct, frozen=True):
    #: Flags for `launch_server`.
    argv: list[str]
    notes: list[Note]

    @property
    def problem(self) -> str | None:
        """Why the router must not start, or None."""
        return next((str(note) for note in self.notes if note.support == "refused"), None)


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
            value = _VALUES.get(flag.name, lambda same: same)(value)
        except _ValueSupportError as other:
            note = Note(flag.name, other.support, str(other))
        if flag.name in _WORKER_FLAGS:
            servers += value
        elif note.support == "obeyed" and value is not None:
            argv += _server_flags(flag, value)
        notes.append(note)
    if servers:
        argv += ["--worker-urls", *servers]
    return Translation(argv, notes)


def note_of(flag: RouterFlag) -> Note:
    same = flag.becomes.replace("{}", "...")
    return Note(flag.name, flag.support, f"{flag.remark} ({same})" if flag.remark and same else flag.remark or same)


def _server_flags(flag: RouterFlag, value: Any) -> list[str]:
    words: list[str] = []
    for word in (flag.becomes or (flag.name if value is True else f"{flag.name} {{}}")).split():
        if word != "{}":
            words.append(word)
        elif isinstance(value, list):
            words += map(str, value)
        else:
            words[-1] += f"={value}"  # one word, because the value may start with a dash
    return words


def report(notes: Sequence[Note] | None = None) -> str:
    """The output of ``--check``: flags grouped by how they are handled. Without ``notes``, it lists all flags."""
    shown = [note_of(flag) for flag in FLAGS] if notes is None else list(notes)
    given = [] if notes is None else [note.flag for note in notes]
    different_defaults = [Note(f.name, "different", f"if not given, {f.default_text}") for f in FLAGS if f.default_text]
    shown += [note for note in different_defaults if note.flag not in given]
    levels: tuple[Support, ...] = ("obeyed", "different", "without effect", "refused")
    lists = {support: [f"  {note}" for note in shown if note.support == support] for support in levels}
    return "\n".join(
        "\n".join([f"{support}:", *(lines or ["  none"])])
        for support, lines in lists.items()
        if lines or support != "refused"
    )
