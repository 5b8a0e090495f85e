"""Speculative decoding with DFLASH, DSPARK and DFLY, and the verification of drafts with recurrent states.

SGLang's own code still decides which drafts are accepted, which state is committed, and which is snapshotted.
"""

from __future__ import annotations

import functools

import torch
from sglang.kernels.ops.attention import pad
from sglang.kernels.ops.mamba import mamba_state_scatter_triton as scatter
from sglang.srt.arg_groups import speculative_hook
from sglang.srt.layers import dp_attention
from sglang.srt.layers.attention.linear.kernels.gdn_triton import TritonGDNKernel
from sglang.srt.models import deepseek_v4_dspark, dflash, dspark
from sglang.srt.speculative import draft_worker_common
from sglang.srt.speculative.dflash_info import DFlashVerifyInput

from kevlar_testing.e2e import hybrid_drafts
from kevlar_testing.release_lines import IS_BEFORE_1_0_2
from kevlar_testing.stand_ins.patching import assign, replace, returning, rewrite, swap
from sglang_cpu import recurrent, speculation, state_space
from sglang_cpu.platform import TorchCpuPlatform

_BACKEND = "torch_native"


def install() -> None:
    _allow_block_drafts()
    swap(recurrent, convolve_tokens=functools.partial(_convolve, recurrent.convolve_tokens))
    swap(state_space, decode=functools.partial(_scan_state_space, state_space.decode))
    replace(TritonGDNKernel, target_verify=staticmethod(hybrid_drafts.verify))
    # With attention DP, SGLang gives a padded idle rank no metadata for its draft steps, unless it has captured CUDA
    # graphs or drafted before. So idle ranks are not padded here, as with a GPU's custom all-reduce.
    replace(dp_attention, _decode_sum_len_fits_custom_all_reduce=returning(True))
    # These run in Triton's interpreter.
    for kernel in (scatter.fused_mamba_state_scatter_with_mask, scatter.fused_conv_window_scatter_with_mask):
        rewrite(kernel, {"dst.is_cuda": "True"})
    rewrite(pad.seqlens_expand_triton, {".is_cuda": ".is_cpu"})


def _allow_block_drafts() -> None:
    """SGLang's workers have torch paths."""
    assign(speculation, ALGORITHMS=(*speculation.ALGORITHMS, "DFLASH", "DSPARK", "DFLY"))
    TorchCpuPlatform.supports_speculative_draft_attention_backend = lambda _, algorithm, backend: backend == _BACKEND
    TorchCpuPlatform.get_default_speculative_draft_attention_backend = returning(_BACKEND)
    choices = [*draft_worker_common.DRAFT_ATTENTION_BACKEND_CHOICES, _BACKEND]
    assign(draft_worker_common, DRAFT_ATTENTION_BACKEND_CHOICES=choices)
    if IS_BEFORE_1_0_2:  # later releases ask the platform
        rewrite(speculative_hook._handle_dspark, {'("cuda", "npu", "xpu")': '("cpu",)'})
        rewrite(speculative_hook._handle_dfly, {'startswith("cuda")': 'startswith("cpu")'})
    DFlashVerifyInput.tree_topk = 1  # tells torch_native that a block of drafts is a chain
    # Triton's interpreter can run these fused kernels, but the torch paths are faster.
    rewrite(dflash.DFlashAttention.forward, {"self.use_table_qk_norm_rope": "False"})
    replace(dspark.DSparkDraftMixin, _fused_kv_write_bundle=returning(None))
    assign(deepseek_v4_dspark, _PAD_NUM_HEADS=1)


def _convolve(one_token, x, conv_state, weight, bias=None, activation=None, *args, **options):
    convolve = one_token if x.dim() == 2 else hybrid_drafts.convolve
    return convolve(x, conv_state, weight, bias, activation, *args, **options)


def _scan_state_space(one_token, state, x, dt, A, B, C, D, *, disable_state_update=False, **options):
    """Mamba 2. In a verification, the inputs have a second dimension for the drafts."""
    if not disable_state_update:
        return one_token(state, x, dt, A, B, C, D, **options)
    scratch, rows = options["intermediate_states_buffer"], options["intermediate_state_indices"][: len(x)].long()
    state = state[options["state_batch_indices"].long()]
    for draft in range(x.shape[1]):
        own = {"state_batch_indices": torch.arange(len(x)), "out": options["out"][:, draft]}
        one_token(state, x[:, draft], dt[:, draft], A, B[:, draft], C[:, draft], D, **options | own)
        scratch[rows, draft] = state
    return None
