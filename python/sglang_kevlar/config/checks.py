"""Refuses launches that cannot work, before anything starts."""

from __future__ import annotations

import importlib.util
import logging
import os
import shutil
from pathlib import Path
from typing import Any

from sglang_kevlar.config import gpu_driver, installation, keys
from sglang_kevlar.config.plan import KevlarArgs

logger = logging.getLogger(__name__)

#: SGLang's code for these models shards the heads over all ranks, even with DP attention. Their ranks then crash at the
#: first request.
_WITHOUT_DP_ATTENTION = """
    LlamaForCausalLM MistralForCausalLM MixtralForCausalLM Phi3ForCausalLM InternLM3ForCausalLM IQuestCoderForCausalLM
""".split()  # noqa: SIM905 - a list of that would be longer
_WEIGHTS = (".safetensors", ".bin", ".pt")


class LaunchRefusedError(Exception):
    """This launch cannot work. The message is for the operator."""


class DevicesRefusedError(LaunchRefusedError):
    """This launch cannot work on this host's devices, but may on others. A dry run without GPUs cannot tell."""


def cluster_key(kevlar: KevlarArgs) -> None:
    try:
        key = keys.load(kevlar.cluster_key_file)
    except keys.ClusterKeyError as error:
        raise LaunchRefusedError(str(error)) from error
    if kevlar.advertise is not None and key is None and not keys.is_loopback(kevlar.advertise):
        raise LaunchRefusedError(
            f"--advertise {kevlar.advertise}: other hosts can reach this address, so --cluster-key-file or "
            f"{keys.ENVIRONMENT} is needed"
        )


def peers(kevlar: KevlarArgs, batch_notify_size: int) -> None:
    # A frontend that resumes another frontend's stream replays the messages of an output to its endpoint one by one.
    # Below 2, SGLang's endpoint emits an event per message, so the events would differ from the original ones.
    if kevlar.peers is not None and batch_notify_size < 2:
        raise LaunchRefusedError(
            f"--batch-notify-size {batch_notify_size}: with --peers it must be at least 2, or a frontend that resumes "
            "another frontend's streams would emit different events"
        )


def weights(model_path: str, load_format: str) -> None:
    """Refuse a model directory without weights now, rather than after all processes have imported SGLang."""
    folder = Path(model_path)
    if load_format == "auto" and folder.is_dir() and not any(file.suffix in _WEIGHTS for file in folder.rglob("*")):
        raise LaunchRefusedError(
            f"--model-path {model_path}: there are no weights in this folder ({', '.join(_WEIGHTS)})"
        )


def tracing(enabled: bool) -> None:
    """SGLang would only miss these packages when the server is about to listen."""
    try:
        found = importlib.util.find_spec("opentelemetry.exporter.otlp.proto.grpc")
    except ModuleNotFoundError:
        found = None
    if enabled and found is None:
        raise LaunchRefusedError("--enable-trace: needs pip install 'sglang-kevlar[tracing]'")


def dp_attention(parts: int, model_config: Any) -> None:
    """``parts``: the DP attention size. ``model_config``: SGLang's model configuration; None without a model."""
    if parts == 1 or model_config is None:
        return
    if found := [name for name in model_config.hf_config.architectures or () if name in _WITHOUT_DP_ATTENTION]:
        raise LaunchRefusedError(
            f"--attn-dp-size {parts}: SGLang has no data-parallel attention for {found[0]}, and its ranks would crash "
            "at the first request; leave the flag out, or use --worker-groups for more model replicas"
        )


def why_no_gpu(device: str | None, joins: bool = False) -> str:
    """Why the ranks run on the CPU; empty if they do not, or if the operator asked for it.

    ``device``: the value of SGLang's --device. ``joins``: whether the launch is a replica for frontends elsewhere.
    Raises LaunchRefusedError if a GPU was meant to serve but cannot.
    """
    import torch

    kind = None if device is None else device.partition(":")[0]
    if kind not in (None, "cuda") or torch.accelerator.is_available():
        return ""
    installed = installation.installed_device()
    # A replica that fell back to the CPU would get its share of the requests, and nobody reads its log.
    needs_gpu = kind == "cuda" or (joins and installed == "cuda")
    if os.environ.get("CUDA_VISIBLE_DEVICES") in ("", "-1"):
        reason = cause = "CUDA_VISIBLE_DEVICES hides all GPUs"
    elif not gpu_driver.lists_gpu():
        reason, cause = "no GPU was found", _why_none_is_listed()
        if installed == "cuda" and not needs_gpu:
            logger.warning("SGLang is installed for a GPU, and none was found. Running on the CPU.")
    elif installed == "cpu":
        reason = cause = f"SGLang is installed for CPUs; for the GPU: {installation.INSTALL_COMMAND} --device cuda"
    else:
        raise LaunchRefusedError(
            f"nvidia-smi lists a GPU, and PyTorch {torch.__version__} finds none: {_why_unseen(torch.version.cuda)}\n"
            "(--device cpu serves on the CPU)"
        )
    if needs_gpu:
        why = "--device cuda" if kind == "cuda" else "SGLang is installed for a GPU"
        raise DevicesRefusedError(f"{why}, but this replica has no GPU: {cause}\n(--device cpu serves on the CPU)")
    return reason


def _why_none_is_listed() -> str:
    if shutil.which("nvidia-smi") is not None:
        return "nvidia-smi lists none, so the driver is not loaded, or no GPU was assigned to this container"
    return (
        "NVIDIA's driver is not visible (there is no nvidia-smi). A container needs `docker run --gpus`; a pod needs a "
        "limit of nvidia.com/gpu, and in some clusters `runtimeClassName: nvidia`"
    )


def _why_unseen(cuda: str | None) -> str:
    """``cuda``: the release that PyTorch is built for."""
    if cuda is None:
        return f"it is built for CPUs; {installation.INSTALL_COMMAND} --device cuda replaces it"
    if problem := gpu_driver.too_old_for(cuda):
        return problem
    import torch

    try:
        torch.cuda.init()
    except (RuntimeError, AssertionError) as error:
        return str(error).partition("\n")[0]
    return "the devices may be in use or broken"
