"""Translates the flags, arguments and environment variables that SGLang 1.0 has removed, so that old programs work.

Nothing here imports SGLang. Its own lists are ``REMOVED_FLAGS``, ``REMOVED_CHOICES`` and ``REMOVED_ENVS``; a test
compares them with these tables.
"""

from __future__ import annotations

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from sglang_kevlar.upstream.adapter import is_1_0_1

#: flags without a value, and the arguments that replace them
SWITCHES: dict[str, tuple[str, ...]] = {
    "--disable-cuda-graph": ("--disable-decode-cuda-graph", "--disable-prefill-cuda-graph"),
    "--disable-fast-image-processor": ("--image-processor-backend", "pil"),
    "--enable-flashinfer-allreduce-fusion": ("--flashinfer-allreduce-fusion-backend", "auto"),
    "--enable-dp-attention": (),  # and --dp-size becomes --attn-dp-size
    "--disable-outlines-disk-cache": (),
    "--show-time-cost": (),
    "--triton-attention-reduce-in-fp32": (),
}
#: like `SWITCHES`, for flags that SGLang 1.0.1 still has
_SWITCHES_SINCE_1_0_2: dict[str, tuple[str, ...]] = {
    "--enable-cp-decode-attn-tp": ("--cp-decode-attn-mode", "tp"),
    "--enable-nvidia-megakernel": ("--enable-megakernel",),
}
#: flags that mean nothing without another one, which cannot be translated
_DROPPED_WITH_VALUE = ("--pdmux-config-path", "--sm-group-num", "--smg-http-sidecar-port", "--grpc-http-sidecar-port")
#: flags that chose a feature which SGLang 1.0 lacks
GONE = ("--enable-pdmux", "--smg-grpc-mode")
#: a flag each of whose values has become a flag
MONOKERNEL = "--monokernel-backend"

# None: the successor needs other flags too, or there is none.
_ATTENTION = {"compressed": "dsv4", "nsa": "dsa", "tokenspeed_mla": None}
_ALL_TO_ALL = {"flashinfer": "flashinfer_nvlink_one_sided", "ascend_tp": None}
#: for each flag its removed values, and the replacement of each
VALUES: dict[str, dict[str, str | None]] = {
    "--attention-backend": _ATTENTION,
    "--decode-attention-backend": _ATTENTION,
    "--prefill-attention-backend": _ATTENTION,
    "--speculative-draft-attention-backend": _ATTENTION,
    "--moe-a2a-backend": _ALL_TO_ALL,
    "--speculative-moe-a2a-backend": _ALL_TO_ALL,
    "--moe-runner-backend": {"triton_kernel": None},
    "--speculative-moe-runner-backend": {"triton_kernel": None},
    "--schedule-policy": {"priority": None},
    "--tool-call-parser": {"qwen25": "qwen", "glm45": "glm"},
}
#: like `VALUES`, for values that SGLang 1.0.1 still has
_VALUES_SINCE_1_0_2: dict[str, dict[str, str | None]] = {"--dsa-paged-mqa-logits-backend": {"cutedsl": "flashinfer"}}

#: fields of ``ServerArgs``, and their new names; SGLang itself still accepts the old flags
RENAMED_KEYWORDS = {
    "lora_eviction_policy": "device_lora_eviction_policy",
    "max_loaded_loras": "max_host_loras",
    "max_loras_per_batch": "max_device_loras",
}

#: arguments of ``Engine.generate`` and ``Engine.async_generate``, and their new names
RENAMED_GENERATE_ARGUMENTS = {"data_parallel_rank": "routed_dp_rank"}

#: environment variables, and their new names
RENAMED_VARIABLES = {
    "SGLANG_AITER_MLA_DCP_DECODE_BACKEND": "SGLANG_AITER_MLA_DECODE_BACKEND",
    "SGLANG_DISABLE_CONSECUTIVE_PREFILL_OVERLAP": "SGLANG_DISABLE_OVERLAP_AFTER_PREFILL",
    "SGLANG_EPLB_ROCM_P2P_BATCH_CHUNK_SIZE": "SGLANG_EPLB_P2P_BATCH_CHUNK_SIZE",
    "SGLANG_K31_DECODE_MOE": "SGLANG_USE_CUDA_MXFP4_DECODE_MOE",
    "SGLANG_K3_FLYDSL_SOURCE": "SGLANG_USE_HIP_K3_FLYDSL_SOURCE",
    "SGLANG_OPT_SWA_RELEASE_LEAF_LOCK_AFTER_WINDOW": "SGLANG_OPT_RELEASE_PREFILL_SWA",
    "SGLANG_Q35MF_BK_VEC_COPY": "SGLANG_OPT_SMALL_FIELD_COPY_VECTORIZED",
    "SGLANG_Q35MF_EDGE_CHAIN_TREE": "SGLANG_OPT_TRTLLM_MHA_CHAIN_VERIFY",
    "SGLANG_Q35MF_EDGE_MULTIHOST_TCP": "SGLANG_OPT_SCHEDULER_SHM_SYNC_LEADER_TCP",
    "SGLANG_Q35MF_EDGE_PACKED_VERIFY_BCAST": "SGLANG_OPT_SPEC_PACKED_VERIFY_BCAST",
    "SGLANG_Q35MF_EDGE_SHM_SYNC": "SGLANG_OPT_SCHEDULER_SHM_SYNC",
    "SGLANG_Q35MF_EDGE_SHM_SYNC_MULTIHOST": "SGLANG_OPT_SCHEDULER_SHM_SYNC_MULTIHOST",
    "SGLANG_Q35MF_EDGE_SPARSE_VERIFY_SAMPLING": "SGLANG_OPT_SPEC_COMPACT_VERIFY_SAMPLING",
    "SGLANG_Q35MF_MKH_N3B": "SGLANG_OPT_SPEC_VERIFY_REUSE_STAGED_INPUTS",
    "SGLANG_Q35MF_MKH_N3C": "SGLANG_OPT_SPEC_POST_VERIFY_ONE_LAUNCH_LOAD",
    "SGLANG_ROCM_K3_KDA_FUSED_BACKEND": "SGLANG_USE_HIP_K3_KDA_FUSED_BACKEND",
    "SGLANG_USE_TRITON_ROUTER_SUM": "SGLANG_USE_CUSTOM_ROUTER_SUM",
    "SYNC_TOKEN_IDS_ACROSS_TP": "SGLANG_SYNC_TOKEN_IDS_ACROSS_TP",
}
#: variables that switch something on, and the arguments that replace them
SWITCH_VARIABLES: dict[str, tuple[str, ...]] = {
    "SGLANG_FLASHINFER_MNNVL_CUTEDSL_AR_FUSION": ("--flashinfer-allreduce-fusion-backend", "cutedsl"),
    "SGLANG_ROCM_OPT_DSPARK_FP8_LM_HEAD": ("--speculative-dspark-lm-head-dtype", "fp8"),
    "SGLANG_SCHEDULER_DECREASE_PREFILL_IDLE": ("--enable-prefill-delayer",),
    "SGLANG_USE_CUDA_IPC_TRANSPORT": ("--mm-feature-transport", "cuda_ipc"),
}
#: variables whose value has become that of a flag
VALUE_VARIABLES = {
    "SGLANG_PREFILL_DELAYER_MAX_DELAY_PASSES": "--prefill-delayer-max-delay-passes",
    "SGLANG_PREFILL_DELAYER_TOKEN_USAGE_LOW_WATERMARK": "--prefill-delayer-token-usage-low-watermark",
}
#: variables that change nothing any more, or only matter with PD disaggregation flags that are refused anyway
DROPPED_VARIABLES = (
    "SGLANG_DISAGGREGATION_SAMPLING_MASK_MAX_TOKENS",
    "SGLANG_DSPARK_FAST_SAMPLING",
    "SGLANG_DSPARK_FOLDED_SAMPLING",
    "SGLANG_ENABLE_CP_V2",
    "SGLANG_OPT_SM120_MTP_ROUTER_TOP22",
    "SGLANG_TRACE_QWEN35_FINAL_NORM",
    "SGLANG_USE_SGL_XPU",
)
#: variables that together have become one JSON value
ENGRAM_VARIABLES = (
    "SGLANG_DSV41_ENGRAM_HOST_TABLE_LAYOUT",
    "SGLANG_ENABLE_DSV41_ENGRAM_HOST_TABLE",
    "SGLANG_OPT_DSV41_ENGRAM_PEER_SHARDS",
)

_OFF = ("", "0", "false", "no", "n")
_DP_SIZE = ("--dp-size", "--data-parallel-size", "--dp")
_WORKAROUND = "To keep it, run SGLang 0.5's own server behind the router (sglang-kevlar router)"


class CannotTranslateError(ValueError):
    """The installed SGLang has no replacement for an option. The message names a workaround."""


@dataclass
class Translation:
    argv: list[str] = field(default_factory=list)
    #: environment variables to set; None removes one
    variables: dict[str, str | None] = field(default_factory=dict)
    #: a description of each change, for the warning; empty if the command is unchanged
    changes: list[str] = field(default_factory=list)

    def replace(self, old: str, arguments: Sequence[str]) -> None:
        """Append ``arguments`` as the replacement of the option that ``old`` describes."""
        self.argv += arguments
        self.changes.append(f"{old} -> {shlex.join(arguments) or 'dropped'}")


def removed_switches() -> dict[str, tuple[str, ...]]:
    """The flags without a value that the installed release lacks, and the arguments that replace them."""
    return SWITCHES if is_1_0_1() else SWITCHES | _SWITCHES_SINCE_1_0_2


def removed_values() -> dict[str, dict[str, str | None]]:
    """For each flag the values that the installed release lacks, and the replacement of each."""
    return VALUES if is_1_0_1() else VALUES | _VALUES_SINCE_1_0_2


def translate(argv: Sequence[str], environment: Mapping[str, str]) -> Translation:
    """The arguments and variables that mean on this release what the given ones meant on an earlier one.

    Options in ``argv`` have their full names. Raises `CannotTranslateError`.
    """
    result = Translation()
    _translate_variables(environment, result)  # first, because the user's own flags take precedence
    names = {token.partition("=")[0] for token in argv}
    splits_attention = "--enable-dp-attention" in names and "--attn-dp-size" not in names
    switches = removed_switches()
    with_value = (MONOKERNEL, *_DROPPED_WITH_VALUE, *removed_values())
    rest = list(argv)
    while rest:
        token = rest.pop(0)
        name, equals, value = token.partition("=")
        if name in GONE:
            raise CannotTranslateError(f"{name} was removed in SGLang 1.0, without a successor. {_WORKAROUND}")
        if name in switches:
            result.replace(name, switches[name])
        elif name in _DP_SIZE and splits_attention:
            size = value if equals else "".join(rest[:1])
            rest = rest if equals else rest[1:]
            result.replace(f"{name} {size}", ("--attn-dp-size", size))
        elif name in with_value and (equals or rest):
            given = [token] if equals else [token, rest.pop(0)]
            new = _with_value(name, value if equals else given[1])
            if new is None:
                result.argv += given
            else:
                result.replace(" ".join(given), new)
        else:
            result.argv.append(token)
    return result


def current_value(name: str, value: Any) -> Any:
    """What this release calls a value that an SGLang 0.5 server reports for a field of ``ServerArgs``."""
    renamed = removed_values().get("--" + name.replace("_", "-"), {})
    return (isinstance(value, str) and renamed.get(value)) or value


def current_keywords(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """The keyword arguments of an ``Engine``, with the names and values that this release has for them."""
    return {RENAMED_KEYWORDS.get(name, name): current_value(name, value) for name, value in arguments.items()}


def current_generate_arguments(arguments: Mapping[str, Any]) -> dict[str, Any]:
    """The keyword arguments of ``Engine.generate``, with this release's names. As in 0.5, the new name wins."""
    current = {name: value for name, value in arguments.items() if name not in RENAMED_GENERATE_ARGUMENTS}
    for old, new in RENAMED_GENERATE_ARGUMENTS.items():
        if arguments.get(old) is not None and current.get(new) is None:
            current[new] = arguments[old]
    return current


def _with_value(name: str, value: str) -> tuple[str, ...] | None:
    """The arguments that replace a flag and its value; None if both stay."""
    if name == MONOKERNEL:
        megakernel = "--enable-nvidia-megakernel" if is_1_0_1() else "--enable-megakernel"
        return {"amd": ("--enable-amd-monokernel",), "msa": (megakernel,), "none": ()}.get(value)
    if name in _DROPPED_WITH_VALUE:
        return ()
    successors = removed_values()[name]
    if value not in successors:
        return None
    if (new := successors[value]) is None:
        raise CannotTranslateError(f"{name} {value} was removed in SGLang 1.0; choose another value. {_WORKAROUND}")
    return name, new


def _translate_variables(environment: Mapping[str, str], result: Translation) -> None:
    for given, value in environment.items():
        # SGLang 0.5 read SGL_X as SGLANG_X.
        name = given.replace("SGL_", "SGLANG_", 1) if given.startswith("SGL_") else given
        is_on = value.lower() not in _OFF
        if name in ENGRAM_VARIABLES and is_on:
            raise CannotTranslateError(f"{given} was removed in SGLang 1.0; use --engram-config. {_WORKAROUND}")
        if name in (*SWITCH_VARIABLES, *DROPPED_VARIABLES, *ENGRAM_VARIABLES):
            result.replace(given, SWITCH_VARIABLES.get(name, ()) if is_on else ())
        elif name in VALUE_VARIABLES:
            result.replace(given, (VALUE_VARIABLES[name], value))
        elif (new := RENAMED_VARIABLES.get(name, name)) != given:
            result.variables[new] = environment.get(new, value)
            result.changes.append(f"{given} -> {new}")
        else:
            continue
        result.variables[given] = None
