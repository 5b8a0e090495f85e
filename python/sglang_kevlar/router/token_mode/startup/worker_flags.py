"""Derives a frontend's flags from the settings that an external worker reports."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from sglang_kevlar.config.given_flags import given, value
from sglang_kevlar.config.plan import Unparsed
from sglang_kevlar.config.support_matrix import option
from sglang_kevlar.router.workers import settings
from sglang_kevlar.router.workers.probe import ServerInfo, UnusableWorkerError, init_info, model_names
from sglang_kevlar.upstream.adapter import removed_options
from sglang_kevlar.upstream.server_args_flags import flags_for

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs


def _adopted_settings() -> list[str]:
    from sglang.srt.arg_groups.arg_utils import namespace_of
    from sglang.srt.server_args import ServerArgs

    return settings.taken(namespace_of(ServerArgs))


def differences(servers: Mapping[str, ServerInfo]) -> list[str]:
    """A warning for each setting in which the workers differ. Raises UnusableWorkerError if their models differ."""
    (first, known), *others = servers.items()
    warnings, taken = [], _adopted_settings()
    for url, info in others:
        if not model_names(known) & model_names(info):
            raise UnusableWorkerError(
                f"--worker-urls: {first} serves {known['model_path']}, and {url} serves {info['model_path']}; one "
                "router serves one model, so start one for each"
            )
        warnings += [
            f"Responses depend on the worker: {option(field)} is {known.get(field)} at {first}, and "
            f"{info.get(field)} at {url}"
            for field in settings.changed(settings.to_compare({field: known.get(field) for field in info}, taken), info)
            if field != "served_model_name"
        ]
    return warnings


class Frontend(msgspec.Struct, frozen=True):
    """How a frontend starts in front of external workers."""

    argv: list[str]
    unread: Unparsed
    init_info: dict[str, int | str]
    #: the worker's values of the adopted settings, to detect when workers change them
    settings: dict[str, Any]
    #: whether the operator has given one of `settings.LIMITS`
    has_own_limits: bool
    #: see `LaunchPlan`
    has_own_settings: bool


def choose(info: ServerInfo, argv: Sequence[str], kind: type[ServerArgs]) -> Frontend:
    """The flags for a frontend in front of this worker.

    ``argv``: the operator's flags, which take precedence. ``kind``: SGLang's ``ServerArgs``.
    """
    own = given(argv)
    names = [name for name in _adopted_settings() if option(name) not in own]
    values: dict[str, Any] = {
        name: removed_options.current_value(name, info[name])
        for name in names
        if info.get(name) not in (None, [], {}, "")
    }
    why: dict[str, str] = {}
    if info.get("tool_server") and option("tool_server") not in own:
        why["tools"] = "the servers have a --tool-server; the same flag at the router lets it call the tools itself"
    if values.pop("skip_tokenizer_init", False):
        why["all"] = "the servers read and write no text (--skip-tokenizer-init)"
    if values.get("tokenizer_path") == info["model_path"]:
        del values["tokenizer_path"]  # this is its default
    if _is_missing(values.get("model_path")) and (copy := value(argv, "--tokenizer-path")) is not None:
        values["model_path"] = copy
    for name, scope in {"model_path": "all", "tokenizer_path": "all", "chat_template": "chat"}.items():
        if _is_missing(values.get(name)):
            better = "--chat-template FILE" if scope == "chat" else "--tokenizer-path FOLDER"
            why[scope] = f"the servers' {values.pop(name)} is not on this host; {better} names a copy"
    if "model_path" in values and option("json_model_override_args") not in own:
        # A frontend runs no model, and SGLang refuses some quantized models on a host without a suitable GPU.
        overrides = json.loads(values.get("json_model_override_args", "{}"))
        values["json_model_override_args"] = json.dumps({**overrides, "quantization_config": None})
    flags, unknown = flags_for(kind, values)
    for name, unknown_value in unknown.items():
        why.setdefault(
            settings.scope_of(name), f"SGLang here does not know the servers' {option(name)} {unknown_value}"
        )
    has_own_limits = any(option(name) in own for name in settings.LIMITS)
    has_own_settings = bool({*_adopted_settings()} - {*names, "model_path", "tokenizer_path"})
    compared = settings.to_compare(info, names)
    return Frontend([*flags, *argv], Unparsed(**why), init_info(info), compared, has_own_limits, has_own_settings)


def of_operator(server_args: ServerArgs) -> list[str]:
    """The flags of ``server_args`` that have nothing to do with the model."""
    of_model = {*_adopted_settings(), "trust_remote_code"}
    fields = [name for name in type(server_args).__struct_fields__ if name not in of_model]
    return flags_for(type(server_args), {name: getattr(server_args, name) for name in fields})[0]


def _is_missing(path: Any) -> bool:
    """Whether this can only be a local path, and it does not exist."""
    return str(path).startswith(("/", "./", "../", "~")) and not os.path.exists(str(path))
