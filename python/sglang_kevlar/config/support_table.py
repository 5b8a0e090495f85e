"""Which flags of SGLang are refused, and why.

A flag is refused only where serving would break the server, or change an answer without a word. What is served with
something to know is in `support_served`. Some rows are for flags that only one of the supported versions has.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec


class RefusedFlag(msgspec.Struct, frozen=True):
    """A flag that is refused for some values, with the reason that the operator gets."""

    field: str
    #: these values in words, for the table in the documentation
    when: str
    applies: Callable[[Any], bool]
    reason: str


def _set(field: str, reason: str) -> RefusedFlag:
    return RefusedFlag(field, "set", lambda value: bool(value), reason)


def _one_of(field: str, values: tuple[str, ...], reason: str) -> RefusedFlag:
    return RefusedFlag(field, " or ".join(f"`{value}`" for value in values), lambda value: value in values, reason)


class Dropped(msgspec.Struct, frozen=True):
    """A flag that a newer supported version no longer has. With that version we accept the flag and ignore it."""

    field: str
    takes_value: bool
    reason: str


_NODES = "a model over several hosts needs it on the command line, not in a file or in a program"
_GRPC = "requests that do not come through the HTTP server have no journal and could not be continued"
_PD = "it moves KV outside our journal; one server with --worker-groups M+N --prefill-groups M has such groups"
_ENCODER = (
    "an encoder server sends what it computed once, to one group; a request that moves would wait for it for ever"
)
_HELPER = "SGLang's own launcher starts a process for that, without which the ranks would not start"
_OCR = "the scheduler keeps state of each document page that no other group could restore; --stock serves it"
_ONCE = "all groups would write the same files; do it once with --stock"

REFUSED: tuple[RefusedFlag, ...] = (
    RefusedFlag("nnodes", "above 1, in a file or a program", lambda value: value is not None and value > 1, _NODES),
    RefusedFlag("node_rank", "above 0, in a file or a program", lambda value: value is not None and value > 0, _NODES),
    RefusedFlag("dist_init_addr", "set, in a file or a program", bool, _NODES),
    _set("smg_grpc_mode", _GRPC),
    _set("grpc_mode", _GRPC),
    _set("grpc_port", _GRPC),
    _set("sidecar", "it is a client of the gRPC server, which is not served"),
    _one_of("disaggregation_mode", ("prefill", "decode"), _PD),
    _set("enable_pd_role_switch", _PD),
    _set("encoder_only", "such a server generates nothing that could be continued; --stock serves it"),
    _set("language_only", _ENCODER),
    _set("encoder_urls", _ENCODER),
    _set("enable_adaptive_dispatch_to_encoder", _ENCODER),
    _set("enable_elastic_expert_backup", _HELPER),
    _set("ep_join_mode", "ranks join a running group, which its supervisor would not know; start another group"),
    _one_of("decoupled_spec_role", ("verifier", "drafter"), "the two halves meet at sockets that our groups lack"),
    _set("delete_ckpt_after_loading", "a restarted group has to load the checkpoint again"),
    _set("remote_instance_weight_loader_start_seed_via_transfer_engine", _HELPER),
    _one_of("load_format", ("remote_instance",), "the seed's ports are for one loader, and gone when a group restarts"),
    _set("checkpoint_prepare_on_startup", "a checkpoint of the process restores no request; --stock serves it"),
    _set("cuda_graph_persistence", "it needs SGLang's own launcher, and all groups would write the same archive"),
    _set("uocr_doc_split", _OCR),
    _set("uocr_max_page_tokens", _OCR),
    _set("modelopt_checkpoint_save_path", _ONCE),
    _set("modelopt_export_path", _ONCE),
    _set("debug_tensor_dump_input_file", "SGLang ends the server after this one request; use --stock"),
)

DROPPED: tuple[Dropped, ...] = (
    Dropped(
        "cuda_graph_tc_compiler",
        True,
        "SGLang 0.5.23 has no CUDA graphs of the kind tc_piecewise any more, whose compiler it chose",
    ),
    Dropped(
        "speculative_skip_dp_mlp_sync",
        False,
        "SGLang 0.5.23 dropped it",
    ),
)

#: environment variables that would switch on what the flags above refuse
REFUSED_ENVIRONMENT: dict[str, str] = {
    "SGLANG_RUST_SERVER": "the Rust server answers clients from inside a scheduler and dies with it",
    "DUMPER_SERVER_PORT": "whoever reaches the port can run code in a rank (CVE-2026-111391); debug with --stock",
    "SGLANG_DISTRIBUTED_INIT_METHOD_OVERRIDE": "every start of every group has a rendezvous of its own",
}
