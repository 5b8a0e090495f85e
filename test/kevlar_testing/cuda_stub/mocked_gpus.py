"""For programs in the `CudaEnvironment`: eight mocked GPUs, and model configurations of real size without weights."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

from sglang_kevlar import demo

#: name, compute capability and MiB of memory, by the cookbook's name for the hardware
GPUS = {"h200": ("NVIDIA H200", 9, 0, 143_771), "b200": ("NVIDIA B200", 10, 0, 183_359)}
#: Variables for `cuda_stub.pods`: the key of a pod's GPUs in `GPUS`, and the addresses of host names as JSON.
HARDWARE, DNS = "KEVLAR_TEST_MOCKED_GPUS", "KEVLAR_TEST_DNS"
_PROCESSOR = {"processor_class": "Qwen3VLProcessor", "image_processor_type": "Qwen2VLImageProcessor"}
_FP8 = {"quant_method": "fp8", "fmt": "e4m3", "activation_scheme": "dynamic", "weight_block_size": [128, 128]}


def mock(hardware: str, folder: Path) -> None:
    """Make nvidia-smi and the fork server's probe describe such GPUs. torch does so within `from_a_child`."""
    import torch

    from sglang_kevlar.runtime.supervisor import cuda_probe

    name, major, minor, mib = GPUS[hardware]
    properties = {"name": name, "major": major, "minor": minor, "total_memory": mib << 20, "uuid": "0"}
    properties |= {"multi_processor_count": 132, "is_integrated": 0, "warp_size": 32, "L2_cache_size": 50 << 20}
    properties |= {"shared_memory_per_block_optin": 232_448, "shared_memory_per_multiprocessor": 233_472}
    cuda_probe._probe_in_child = lambda: [properties] * 8
    torch.cuda.mem_get_info = lambda device=None: (mib << 20, mib << 20)
    tool = folder / "nvidia-smi"
    answers = f'case "$*" in *memory*) line={mib};; *driver*) line=580.0;; *) line="GPU 0: {name}";; esac'
    tool.write_text(f'#!/bin/sh\n{answers}\nyes "$line" | head -n 8\n')
    tool.chmod(0o755)
    os.environ["PATH"] = f"{folder}:{os.environ['PATH']}"


def stand_in_models(folder: Path) -> dict[str, Path]:
    """The cookbook's own models cannot be downloaded in a test. These have the traits on which its flags depend."""
    import transformers

    sparse = {"index_topk": 2048, "index_head_dim": 128, "index_n_heads": 64}
    configs = {
        "DeepseekV3ForCausalLM": transformers.DeepseekV3Config(num_nextn_predict_layers=1, quantization_config=_FP8),
        "DeepseekV32ForCausalLM": transformers.DeepseekV3Config(num_nextn_predict_layers=1, **sparse),
        "Qwen3_5MoeForConditionalGeneration": transformers.Qwen3_5MoeConfig(),
        "Qwen3MoeForCausalLM": transformers.Qwen3MoeConfig(num_hidden_layers=94),
        "GptOssForCausalLM": transformers.GptOssConfig(quantization_config={"quant_method": "mxfp4"}),
    }
    for name, config in configs.items():
        shutil.copytree(Path(demo.__file__).with_name("model"), folder / name, dirs_exist_ok=True)
        config.architectures, config.dtype = [name], "bfloat16"
        config.get_text_config().max_position_embeddings = 1 << 21
        config.save_pretrained(folder / name)
        if hasattr(config, "vision_config"):
            (folder / name / "preprocessor_config.json").write_text(json.dumps(_PROCESSOR))
    return {name: folder / name for name in configs}
