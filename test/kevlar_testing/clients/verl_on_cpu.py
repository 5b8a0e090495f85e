"""Lets verl's own code run without a GPU. verl imports this in each of its processes, as it does for other hardware.

Weights are read from files instead of a trainer, and are sent by value instead of as GPU memory handles.
"""

from __future__ import annotations

import os
import pickle
import types
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import torch

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from verl.plugin.platform import PlatformRegistry  # noqa: E402
from verl.plugin.platform.platform_cuda import PlatformCUDA  # noqa: E402

# isort: split
from verl.checkpoint_engine.base import CheckpointEngine, CheckpointEngineRegistry  # noqa: E402

#: The environment variable that lists the checkpoints of even and odd weight versions.
MODELS = "KEVLAR_VERL_MODELS"


@PlatformRegistry.register(platform="cpu")
class Cpu(PlatformCUDA):
    device_name = "cpu"
    device_module = torch.cpu

    def is_available(self) -> bool:
        return True

    def current_device(self) -> Any:
        return "cpu"

    def communication_backend_name(self) -> str:
        return "gloo"


@CheckpointEngineRegistry.register("files")
class Files(CheckpointEngine):
    def __init__(self, **_: Any) -> None:
        from sglang.srt.weight_sync import utils

        utils.MultiprocessingSerializer = types.SimpleNamespace(serialize=pickle.dumps)

    def prepare(self) -> dict[str, Any]:
        return {}

    @classmethod
    def build_topology(cls, *_: Any) -> tuple[dict[str, Any], dict[str, Any]]:
        return {}, {}

    def init_process_group(self) -> None:
        pass

    def finalize(self) -> None:
        pass

    async def send_weights(self, *_: Any, **__: Any) -> None:
        pass

    def receive_weights(self, global_steps: int | None = None) -> Iterator[tuple[str, Any]]:
        from safetensors.torch import load_file

        assert global_steps is not None
        model = os.environ[MODELS].split(":")[global_steps % 2]
        for file in sorted(Path(model).glob("*.safetensors")):
            yield from load_file(file).items()
