"""Chooses a frontend's flags by what a plain server says of itself."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from sglang_kevlar.config.given_flags import given, value
from sglang_kevlar.config.plan import Unparsed
from sglang_kevlar.config.support_matrix import option
from sglang_kevlar.router.external import settings
from sglang_kevlar.router.external.probe import ServerInfo, UnusableWorkerError, model_names
from sglang_kevlar.upstream.adapter import flags_api
from sglang_kevlar.upstream.server_args_flags import flags_for

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs


def _taken() -> list[str]:
    from sglang.srt.arg_groups.arg_utils import namespace_of
    from sglang.srt.server_args import ServerArgs

    return settings.taken(namespace_of(ServerArgs))


def differences(servers: Mapping[str, ServerInfo]) -> list[str]:
    """A warning for each setting in which the servers differ. Raises UnusableWorkerError if they serve different
    models."""
    (first, known), *others = servers.items()
    warnings, taken = [], _taken()
    for url, info in others:
        if not model_names(known) & model_names(info):
            raise UnusableWorkerError(
                f"--worker-urls: {first} serves {known['model_path']}, and {url} serves {info['model_path']}; one "
                "router serves one model, so start one for each"
            )
        warnings += [
            f"Answers depend on the server: {option(field)} is {known.get(field)} at {first}, and {info.get(field)} at "
            f"{url}"
            for field in settings.changed(settings.to_compare({field: known.get(field) for field in info}, taken), info)
            if field != "served_model_name"
        ]
    return warnings


class Chosen(msgspec.Struct, frozen=True):
    argv: list[str]
    unread: Unparsed
    #: the worker's values of the settings that were taken, to notice when workers get other ones
    settings: dict[str, Any]
    #: whether the operator has given one of `settings.LIMITS`
    has_own_limits: bool


def choose(info: ServerInfo, argv: Sequence[str], kind: type[ServerArgs]) -> Chosen:
    """The flags for a frontend in front of this server.

    ``argv``: the operator's, which count more. ``kind``: SGLang's ``ServerArgs``.
    """
    own = given(argv)
    names = [name for name in _taken() if option(name) not in own]
    values: dict[str, Any] = {
        name: flags_api.current_value(name, info[name]) for name in names if info.get(name) not in (None, [], {}, "")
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
    for name, kept_in in {"model_path": "all", "tokenizer_path": "all", "chat_template": "chat"}.items():
        if _is_missing(values.get(name)):
            better = "--chat-template FILE" if kept_in == "chat" else "--tokenizer-path FOLDER"
            why[kept_in] = f"the servers' {values.pop(name)} is not on this host; {better} names a copy"
    if "model_path" in values and option("json_model_override_args") not in own:
        # A frontend computes nothing, and SGLang refuses some quantized models where there is no GPU for them.
        overrides = json.loads(values.get("json_model_override_args", "{}"))
        values["json_model_override_args"] = json.dumps({**overrides, "quantization_config": None})
    flags, unknown = flags_for(kind, values)
    for name, unheard in unknown.items():
        why.setdefault(settings.scope_of(name), f"SGLang here does not know the servers' {option(name)} {unheard}")
    has_own_limits = any(option(name) in own for name in settings.LIMITS)
    return Chosen([*flags, *argv], Unparsed(**why), settings.to_compare(info, names), has_own_limits)


def of_operator(server_args: ServerArgs) -> list[str]:
    """The flags of ``server_args`` that have nothing to do with the model."""
    of_model = {*_taken(), "trust_remote_code"}
    fields = [name for name in type(server_args).__struct_fields__ if name not in of_model]
    return flags_for(type(server_args), {name: getattr(server_args, name) for name in fields})[0]


def _is_missing(path: Any) -> bool:
    """Whether this can only be the path of a file or folder, and there is none."""
    return str(path).startswith(("/", "./", "../", "~")) and not os.path.exists(str(path))
