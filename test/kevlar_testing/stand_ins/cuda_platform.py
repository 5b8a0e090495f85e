"""Lets SGLang build GPU-only models and pools on our CPU platform, and answers its questions about the GPU."""

from __future__ import annotations

import functools

import torch
from sglang.kernels.jit.utils.compile import loader
from sglang.srt.configs import update_config
from sglang.srt.distributed import parallel_state
from sglang.srt.entrypoints.openai import chat_encoding
from sglang.srt.layers.attention.base_attn_backend import AttentionBackend
from sglang.srt.layers.rotary_embedding import factory
from sglang.srt.platforms import interface

from kevlar_testing.stand_ins.patching import assign, replace, returning, rewrite, swap
from sglang_cpu.platform import TorchCpuPlatform

_HOPPER = (9, 0)


def install() -> None:
    assign(TorchCpuPlatform, get_kv_pool_cls=returning(None))
    replace(interface, reject_out_of_tree_path=returning(None))
    replace(loader, load_jit=_refuse_kernel)
    # For attention DP, which pads the batches of idle ranks, and gathers token ids.
    AttentionBackend.get_cpu_graph_seq_len_fill_value = lambda backend: backend.get_cuda_graph_seq_len_fill_value()
    replace(parallel_state, inplace_all_reduce=_all_reduce)
    # On a CPU, SGLang adds heads until the ranks have equal shares. DeepSeek V4 needs its single KV head.
    replace(update_config, adjust_config_with_unaligned_cpu_tp=lambda model_config, *_: model_config)
    # Some chat encoders need packages that only the CUDA installation has. The tiny model's template serves instead.
    replace(chat_encoding, resolve_chat_encoding_spec=returning(None))
    rewrite(factory.get_rope_wrapper, {'device != "cpu"': "True"})  # the branch for a CPU knows only YaRN

    swap(torch, **{name: _unpinned(getattr(torch, name)) for name in ("tensor", "empty", "zeros", "ones", "full")})
    assign(torch.Tensor, record_stream=returning(None))
    assign(
        torch.cuda,
        get_device_capability=returning(_HOPPER),
        is_current_stream_capturing=returning(False),
        synchronize=returning(None),
        Stream=_NoStream,
    )


class _NoStream:
    """A model that gets None for its side stream computes everything in order."""

    def __new__(cls, *_, **__):
        return None


def _refuse_kernel(name, *_, **__):
    raise NotImplementedError(f"the CUDA kernel {name} has no stand-in")


def _all_reduce(tensor, group_name):
    torch.distributed.all_reduce(tensor, group=parallel_state._groups[group_name]().device_group)


def _unpinned(create):
    @functools.wraps(create)
    def create_unpinned(*args, pin_memory=False, **options):
        return create(*args, **options)

    return create_unpinned
