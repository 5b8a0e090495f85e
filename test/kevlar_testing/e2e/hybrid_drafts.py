"""MTP for the tiny Qwen3.5: a draft layer, and the kernels that verify a chain of drafts with recurrent states.

SGLang has those kernels only for GPUs. Its own code still decides which state is committed and which is snapshotted.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import torch
from safetensors.numpy import load_file, save_file

from sglang_cpu import linear_attention, recurrent


def with_mtp_layer(source: Path, out: Path) -> Path:
    """The draft layer is the model's attention layer. It reads the last token, and ignores the model's state."""
    shutil.copytree(source, out)
    config, weights = json.loads((out / "config.json").read_text()), load_file(out / "model.safetensors")
    layer, width = f"model.layers.{config['layer_types'].index('full_attention')}.", config["hidden_size"]
    draft = {name.replace(layer, "mtp.layers.0."): each for name, each in weights.items() if name.startswith(layer)}
    draft["mtp.fc.weight"] = np.eye(width, 2 * width, dtype=np.float32) * weights["model.embed_tokens.weight"].std()
    for name in ("norm", "pre_fc_norm_embedding", "pre_fc_norm_hidden"):
        draft[f"mtp.{name}.weight"] = weights["model.norm.weight"]
    save_file(weights | draft, out / "model.safetensors")
    (out / "config.json").write_text(json.dumps(config | {"mtp_num_hidden_layers": 1}))
    return out


def install() -> None:
    """Call this once the model's backends are imported."""
    from sglang.srt.layers.attention import hybrid_linear_attn_backend
    from sglang.srt.layers.attention.linear.gdn_backend import GDNKernelDispatcher

    GDNKernelDispatcher.verify_conv_update = property(lambda _: convolve)  # hides each dispatcher's own
    GDNKernelDispatcher.target_verify = staticmethod(verify)
    hybrid_linear_attn_backend.scatter_mamba_states_after_mtp_verify = _commit


def convolve(x: torch.Tensor, states: torch.Tensor, weight: Any, bias: Any, activation: Any, **rest: Any) -> Any:
    """``x``: (requests, channels, drafts). The state after each draft goes to the scratch memory."""
    state, outputs = states[rest["conv_state_indices"].long()], []
    for step in range(x.shape[2]):
        own = torch.arange(len(x))
        outputs.append(recurrent.convolve_tokens(x[..., step], state, weight, bias, activation, None, own))
        rest["intermediate_conv_window"][rest["intermediate_state_indices"][: len(x)].long(), step] = state
    return torch.stack(outputs, 1).transpose(1, 2)


def verify(A_log: Any, dt_bias: Any, q: Any, k: Any, v: Any, a: Any, b: Any, **rest: Any) -> torch.Tensor:
    steps = rest["cache_steps"]
    requests = q.shape[1] // steps
    decay, beta = linear_attention.gates(A_log, a, b, dt_bias)
    inputs = (*linear_attention._heads(q[0], k[0], v[0], q.shape[-1] ** -0.5), recurrent.exactly(torch.exp, decay[0]))
    state, outputs = rest["ssm_states"][rest["cache_indices"][:requests].long()].float(), []
    for step in range(steps):
        outputs.append(linear_attention._step(state, *(each[step::steps] for each in (*inputs, beta[0]))))
        rest["intermediate_states_buffer"][rest["intermediate_state_indices"][:requests].long(), step] = state
    return torch.stack(outputs, 1).flatten(0, 1).unsqueeze(0).to(v.dtype)


def _commit(caches: Any, slots: Any, steps: Any, track_slots: Any, track_steps: Any, **rest: Any) -> None:
    assert rest["src_indices_raw"] is None and not rest["skip_ssm"]
    pairs = [
        (caches.temporal, caches.intermediate_ssm),
        *zip(caches.conv, caches.intermediate_conv_window, strict=True),
    ]
    for targets, chosen in ((slots, steps), (track_slots, track_steps)):
        if targets is not None:
            rows = ((chosen >= 0) & (targets >= 0)).nonzero().flatten()
            for states, scratch in pairs:
                states[:, targets[rows].long()] = scratch[:, rows, chosen[rows].long()]
