"""Chooses a frontend's flags by what a plain server says of itself."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from sglang_kevlar.launcher.given_flags import given, value
from sglang_kevlar.plain_servers.asking import NoServer, ServerInfo, model_names
from sglang_kevlar.protocol.launch import Unread
from sglang_kevlar.support_matrix import option
from sglang_kevlar.upstream.adapter import flags_api
from sglang_kevlar.upstream.server_args_flags import flags_for

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

#: Fields of SGLang's ``ServerArgs`` by which a frontend reads requests and writes answers. Everything else concerns the
#: server's own processes. ``trust_remote_code`` is missing: no server decides whose code runs here.
OF_MODEL = """
    model_path tokenizer_path tokenizer_mode tokenizer_backend revision context_length is_embedding enable_multimodal
    json_model_override_args served_model_name weight_version skip_tokenizer_init completion_template
    preferred_sampling_params sampling_defaults allow_auto_truncate enable_cache_report return_input_ids
    return_output_ids incremental_streaming_output stream_response_default_include_usage enable_custom_logit_processor
    enable_return_hidden_states enable_return_routed_experts enable_priority_scheduling default_priority_value
    enable_lora lora_paths max_lora_rank lora_target_modules mm_process_config limit_mm_data_per_request
    image_processor_backend disable_fast_image_processor allowed_media_domains media_url_max_file_size_mb
    enable_deterministic_inference disable_multimodal enable_token_space_processor media_url_timeout
    allow_local_media_files allowed_local_media_paths allow_private_media_hosts
""".split()  # noqa: SIM905 - a list of that would be a page long
OF_CHAT = """
    chat_template hf_chat_template_name reasoning_parser default_chat_template_kwargs enable_strict_thinking
    trust_request_chat_template
""".split()  # noqa: SIM905
OF_TOOLS = ["tool_call_parser"]

#: what all servers should have in common, because answers depend on it
_SAME = [*OF_CHAT, *OF_TOOLS, "is_embedding", "context_length", "sampling_defaults", "preferred_sampling_params"]


def differences(servers: Mapping[str, ServerInfo]) -> list[str]:
    """A warning for each setting in which the servers differ. Raises NoServer if they serve different models."""
    (first, known), *others = servers.items()
    warnings = []
    for url, info in others:
        if not model_names(known) & model_names(info):
            raise NoServer(
                f"--worker-urls: {first} serves {known['model_path']}, and {url} serves {info['model_path']}; one "
                "router serves one model, so start one for each"
            )
        warnings += [
            f"Answers depend on the server: {option(field)} is {known.get(field)} at {first}, and {info.get(field)} at "
            f"{url}"
            for field in _SAME
            if known.get(field) != info.get(field)
        ]
    return warnings


class Chosen(msgspec.Struct, frozen=True):
    argv: list[str]
    unread: Unread


def choose(info: ServerInfo, argv: Sequence[str], kind: type[ServerArgs]) -> Chosen:
    """The flags for a frontend in front of this server.

    ``argv``: the operator's, which count more. ``kind``: SGLang's ``ServerArgs``.
    """
    own = given(argv)
    values: dict[str, Any] = {
        name: flags_api.current_value(name, info[name])
        for name in [*OF_MODEL, *OF_CHAT, *OF_TOOLS]
        if info.get(name) not in (None, [], {}, "") and option(name) not in own
    }
    why: dict[str, str] = {}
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
        part = "tools" if name in OF_TOOLS else "chat" if name in OF_CHAT else "all"
        why.setdefault(part, f"SGLang here does not know the servers' {option(name)} {unheard}")
    return Chosen([*flags, *argv], Unread(**why))


def of_operator(server_args: ServerArgs) -> list[str]:
    """The flags of ``server_args`` that have nothing to do with the model."""
    of_model = {*OF_MODEL, *OF_CHAT, *OF_TOOLS, "trust_remote_code"}
    fields = [name for name in type(server_args).__struct_fields__ if name not in of_model]
    return flags_for(type(server_args), {name: getattr(server_args, name) for name in fields})[0]


def _is_missing(path: Any) -> bool:
    """Whether this can only be the path of a file or folder, and there is none."""
    return str(path).startswith(("/", "./", "../", "~")) and not os.path.exists(str(path))
