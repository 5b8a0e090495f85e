"""SGLang's weight cache daemon where there is no GPU: its own code, with tensors in the host's shared memory in place
of those that CUDA shares between processes.
"""

from __future__ import annotations

import os
import time
from pathlib import Path
from typing import Any

from sglang_cpu import torchvision_shim

torchvision_shim.install()

import torch  # noqa: E402
from sglang.srt.plugins import load_plugins  # noqa: E402

#: Names a folder for `install`. With a file "fail" in it, daemons cannot load. With "hold", they wait to load.
FAULTS = "KEVLAR_TEST_DAEMON_FAULTS"
FAILURE = "the planted fault of a daemon"


def _adapt(server_args: Any) -> None:
    """Call this in the daemon's process."""
    from sglang.srt.configs.load_config import LoadConfig
    from sglang.srt.configs.model_config import ModelConfig
    from sglang.srt.configs.update_config import adjust_config_with_unaligned_cpu_tp
    from sglang.srt.weight_cache import daemon

    class Platform:
        """The CPU platform, as SGLang's daemon needs it."""

        def __getattr__(self, name: str):  # type: ignore[no-untyped-def]
            return getattr(platform, name)

        def is_cuda_alike(self) -> bool:
            return True

        def get_device_uuid(self, _gpu_id: int) -> str:
            return ""

        def set_device(self, _device: object) -> None: ...

        def synchronize(self) -> None: ...

        def empty_cache(self) -> None: ...

    platform, daemon.current_platform = daemon.current_platform, Platform()
    # Shared by name, because the ranks that attach are not children of this process.
    torch.multiprocessing.set_sharing_strategy("file_system")
    # Report the size of the weights, because the size of the KV pool is derived from it.
    weight_bytes = sum(file.stat().st_size for file in Path(server_args.model_path).glob("*.safetensors"))
    reserved = iter([0, max(1, weight_bytes // server_args.tp_size)])
    torch.cuda.memory_reserved = lambda _gpu_id: next(reserved)  # type: ignore[assignment]
    # A rank on a CPU adds to the model's configuration, and SGLang 1.0 compares that with the daemon's.
    plain = ModelConfig.from_server_args
    ModelConfig.from_server_args = lambda *args, **options: adjust_config_with_unaligned_cpu_tp(
        plain(*args, **options), LoadConfig(), server_args.tp_size
    )


def install() -> None:
    """Let a launch on CPUs start daemons, with any TP size. Call this in the launcher, from which all are forked."""
    from sglang_kevlar.weights.daemons import process, support

    serve = process.serve

    def serve_on_cpu(rank: Any, rendezvous: str) -> bool:
        faults = Path(os.environ[FAULTS])
        while (faults / "hold").exists():
            time.sleep(0.05)
        if (faults / "fail").exists():
            raise RuntimeError(FAILURE)
        _adapt(rank.server_args)
        return serve(rank, rendezvous)

    support.SHARING_DEVICES += ("cpu",)
    support.BROKEN_ARCHITECTURES = support.BROKEN_ATTENTION = frozenset()  # a test shows that they fail
    process.serve = serve_on_cpu


def main(path: str, flags: list[str]) -> None:
    """Run one daemon, as an operator would."""
    os.environ["SGLANG_WEIGHT_CACHE_SOCKET_TEMPLATE"] = path + "{device_uuid}"
    os.environ["SGLANG_WEIGHT_CACHE_READY_TEMPLATE"] = path + "{device_uuid}.ready"
    load_plugins()
    from sglang.srt.server_args import prepare_server_args

    server_args = prepare_server_args(flags)
    from sglang.srt.weight_cache import daemon

    _adapt(server_args)
    daemon.cleanup_stale_daemon_files("")
    daemon.run_weight_cache_daemon(server_args, gpu_id=0, tp_rank=0, pp_rank=0)
