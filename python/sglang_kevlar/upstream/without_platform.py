"""Resolves SGLang's flags for a frontend whose replicas are all on other hosts.

SGLang's resolution asks the local hardware: on a host without a GPU it chooses the CPU's kernels, and refuses many
models and flags. So such a frontend runs only the steps that concern its own host, and takes all other decisions from a
replica, which has run every step and every check on the hardware that matters.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

_SOURCE = "sglang_kevlar"


def skip_checks() -> None:
    """Accept models and kernels that this host could not run. Call this in each process that reads the model."""
    from sglang.srt.arg_groups import mega_moe_hook
    from sglang.srt.configs.model_config import ModelConfig

    ModelConfig._verify_quantization = lambda self: None
    mega_moe_hook.check_mega_moe_compat = lambda server_args: None  # asks for a GPU even without a model
    os.environ["SGLANG_SKIP_SGL_KERNEL_VERSION_CHECK"] = "1"


def begin(server_args: ServerArgs) -> None:
    """Run the steps that need no hardware: the paths of the model, TLS, and defaults such as the served name."""
    from sglang.srt.arg_groups.model_path_hook import handle_model_source_paths
    from sglang.srt.arg_groups.overrides import declare_resolution
    from sglang.srt.arg_groups.serving_hook import handle_missing_default_values, handle_ssl_validation

    skip_checks()
    # With this name for a model, SGLang stops after the steps that depend on neither the model nor the hardware.
    declare_resolution(server_args, _SOURCE, model_path="dummy")
    server_args.resolve_once()
    declare_resolution(server_args, _SOURCE, model_path=server_args.model_path)
    handle_model_source_paths(server_args)
    handle_ssl_validation(server_args)
    handle_missing_default_values(server_args)


def finish(server_args: ServerArgs, decided: Mapping[str, object]) -> None:
    """Take over a replica's decisions, by field of ``ServerArgs``."""
    from sglang.srt.arg_groups.lora_hook import check_lora_server_args
    from sglang.srt.arg_groups.overrides import declare_resolution

    declare_resolution(server_args, _SOURCE, **decided)
    check_lora_server_args(server_args)  # also gives the adapters their ids
