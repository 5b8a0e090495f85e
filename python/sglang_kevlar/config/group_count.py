"""Chooses the number of worker groups when --worker-groups is not given, and divides host memory among them."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from sglang_cpu import cgroups
from sglang_kevlar.config import drop_in
from sglang_kevlar.config.checks import LaunchRefusedError

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

#: The minimum for failover: if one group fails, the other takes over its requests.
DEFAULT_GROUPS = 2
#: A GPU with less than this fraction of its memory free is in use by another process. A desktop session stays within
#: the margin.
_MIN_FREE_FRACTION = 0.8
#: Memory that a rank needs besides its weights, with SGLang imported.
RANK_OVERHEAD_BYTES = 600 << 20
#: The unit of SGLang's --cpu-offload-gb and --hicache-size.
GB = 10**9


class GroupNeeds(msgspec.Struct, frozen=True, kw_only=True):
    """The host resources that each worker group needs."""

    ranks: int
    #: SGLang's --base-gpu-id and --gpu-id-step.
    first_device: int = 0
    device_step: int = 1
    #: Bytes of host memory.
    memory: int = 0
    #: Bytes of host memory that must stay free after all groups have started.
    kept_free: int = 0
    #: Why the flags allow only one group. Empty if they allow more.
    alone: str = ""


def needs_of(args: Any, model_config: Any, ranks: int, host_memory: int) -> GroupNeeds:
    """``args``: SGLang's resolved arguments. ``model_config``: SGLang's, or None if there is no model to load."""
    alone = ""
    if drop_in.is_active():
        alone = "SGLANG_KEVLAR_REPLACE=auto takes only what SGLang would"
    elif args.device != "cpu":
        second = args.base_gpu_id + (2 * ranks - 1) * args.gpu_id_step
        if args.weight_cache_mode != "off" and args.weight_cache_socket is not None:
            alone = "--weight-cache-socket names the daemon of one device"
        elif args.numa_node is not None and len(args.numa_node) <= second:
            alone = f"--numa-node has no entry for GPU {second}"
    return GroupNeeds(
        ranks=ranks,
        first_device=args.base_gpu_id,
        device_step=args.gpu_id_step,
        memory=_memory(args, model_config, ranks, host_memory),
        kept_free=kept_free(args),
        alone=alone,
    )


def _memory(args: Any, model_config: Any, ranks: int, host_memory: int) -> int:
    needed = ranks * RANK_OVERHEAD_BYTES
    if args.device == "cpu":
        # SGLang uses this fraction of the free memory for weights and KV.
        needed += int(weight_bytes(args, model_config) / args.mem_fraction_static)
    else:
        needed += int(ranks * args.cpu_offload_gb * GB)
    if args.enable_hierarchical_cache:
        # Without an explicit size, SGLang takes up to this fraction of the free memory, and every group would see the
        # same memory as free.
        share = args.hicache_host_memory_fraction or 1.0
        needed += ranks * _hicache_bytes(args) if args.hicache_size else int(share * host_memory)
    return needed


def _hicache_bytes(args: Any) -> int:
    """The size of one rank's hierarchical cache. 0 without --hicache-size, because SGLang then chooses it."""
    from sglang_kevlar.upstream.adapter import flags_api

    return int((args.hicache_size + flags_api.hicache_states_gb(args)) * GB) if args.hicache_size else 0


def weight_bytes(args: Any, model_config: Any) -> float:
    """Bytes that the weights take once they are loaded; 0 if their files are not on this host yet."""
    if model_config is None or args.load_format == "dummy":
        return 0
    stored = getattr(model_config.hf_config, "dtype", None) or getattr(model_config.hf_config, "torch_dtype", None)
    loaded = model_config.dtype.itemsize
    # Weights in half precision that are loaded as float32 take twice as much. Quantised weights keep their size.
    growth = max(1.0, loaded / getattr(stored, "itemsize", loaded))
    return growth * size_of_weights(_directory(args.model_path, args.revision))


def _directory(model_path: str, revision: str | None) -> Path:
    if os.path.isdir(model_path):
        return Path(model_path)
    from huggingface_hub import try_to_load_from_cache

    found = try_to_load_from_cache(model_path, "config.json", revision=revision)
    return Path(found).parent if isinstance(found, str) else Path(model_path)


def size_of_weights(directory: Path) -> int:
    """Bytes of a model's weights on disk. If the directory has them in two formats, only the larger one counts."""
    try:
        index = json.loads((directory / "model.safetensors.index.json").read_text(encoding="utf-8"))
        return int(index["metadata"]["total_size"])
    except (OSError, ValueError, KeyError, TypeError):
        formats = ("*.safetensors", "*.bin", "*.pt")
        return max(sum(file.stat().st_size for file in directory.glob(files)) for files in formats)


class HostCapacity:
    """The resources available for worker groups on this host at launch."""

    def __init__(self, device: str) -> None:
        """``device``: torch's name for the type of device on which the ranks run."""
        self._device = device
        #: How many GPUs torch sees. None if the ranks run on CPUs.
        self.devices = _device_count(device)
        self.cores = cgroups.cores()
        #: Bytes of memory available to new processes.
        self.memory = cgroups.available_memory()

    def is_free(self, device: int) -> bool:
        """Whether no other process uses this GPU."""
        import torch

        try:
            free, total = torch.get_device_module(self._device).mem_get_info(device)
        except RuntimeError:  # the GPU is in exclusive use, or broken
            return False
        return bool(free >= _MIN_FREE_FRACTION * total)


def _device_count(device: str) -> int | None:
    """How many devices torch sees; None for CPUs, which all ranks share."""
    if device == "cpu":
        return None
    import torch

    return int(torch.get_device_module(device).device_count())


def has_unified_memory(device: str) -> bool:
    """Whether the GPUs' memory is the host's, as on a GB10."""
    import torch

    if device != "cuda" or not torch.backends.cuda.is_built():
        return False
    try:
        return bool(torch.cuda.get_device_properties(0).is_integrated)
    except RuntimeError:  # the GPU is broken
        return False


class GroupCount(msgspec.Struct, frozen=True):
    groups: int
    #: Why there are not more groups, as a clause to follow "because". Empty if all wanted groups fit.
    reason: str = ""


def choose(needs: GroupNeeds, host: HostCapacity, *, standbys: int, others_join: bool) -> GroupCount:
    """As many groups as fit on the host, up to two, or up to ``standbys`` + 1 if that is more.

    If there are too few GPUs for one group, returns 0 when remote groups can join, and otherwise raises
    LaunchRefusedError.
    """
    fewest = standbys + 1
    wanted = max(DEFAULT_GROUPS, fewest)
    fitting = wanted if host.devices is None else groups_that_fit(needs, host.devices)
    if fitting < fewest:
        reason = f"torch sees {host.devices} GPU(s)"
        if others_join and not standbys:
            return GroupCount(0, f"a group takes {needs.ranks} GPU(s), and {reason}")
        what = (
            f"--standby-groups {standbys} needs {fewest} worker groups" if standbys else "cannot start a worker group"
        )
        begin = "" if needs.first_device == 0 else f" starting at --base-gpu-id {needs.first_device}"
        raise LaunchRefusedError(f"{what} with {needs.ranks} rank(s) (tp-size x pp-size){begin}: {reason}")
    if fitting < wanted:
        return GroupCount(fitting, f"another would need {needs.ranks} more GPU(s)")
    chosen = GroupCount(wanted)
    for limit in _limits(needs, host, wanted):
        # An operator who asks for standbys has decided that they fit. The first group always starts, as SGLang would.
        if max(fewest, limit.groups) < chosen.groups:
            chosen = GroupCount(max(fewest, limit.groups), limit.reason)
    return chosen


def groups_that_fit(needs: GroupNeeds, devices: int) -> int:
    return len(range(needs.first_device, devices, needs.device_step)) // needs.ranks


def _limits(needs: GroupNeeds, host: HostCapacity, wanted: int) -> Iterator[GroupCount]:
    """Yield the limits that follow from flags, memory, cores, and from other processes on the GPUs."""
    if needs.alone:
        yield GroupCount(1, needs.alone)
        return  # a query would create a CUDA context on a GPU that this launch never uses
    if needs.memory:
        available = max(0, host.memory - needs.kept_free)
        each, free = needs.memory / 2**30, available / 2**30
        reason = f"each group needs about {each:.1f} GiB of host memory, and {free:.1f} GiB are free"
        if needs.kept_free:
            reason += f" beyond the {needs.kept_free / 2**30:.0f} GiB that SGLang reserves"
        yield GroupCount(available // needs.memory, reason)
    if host.devices is None:
        # The ranks of a group run in lockstep, so a rank that waits for a core delays the others.
        yield GroupCount(host.cores // needs.ranks, f"each rank needs a core, and there are {host.cores}")
        return
    for slot in range(needs.ranks, wanted * needs.ranks):
        device = needs.first_device + slot * needs.device_step
        if not host.is_free(device):
            yield GroupCount(slot // needs.ranks, f"another process uses GPU {device}")
            return


#: Host memory that SGLang requires to stay free beyond the caches. Since 1.0.2, it asks less of a host below 40 GiB.
_RESERVED_BYTES = 10 << 30


def kept_free(view: Any) -> int:
    """Bytes of host memory that must stay free beyond all groups' hierarchical caches, or SGLang refuses to start.

    ``view``: SGLang's effective arguments.
    """
    if not view.enable_hierarchical_cache:
        return 0
    # Each rank checks that there is memory for all ranks of its group. The last rank does so after the others have
    # allocated theirs.
    return _RESERVED_BYTES + (view.tp_size * view.pp_size - 1) * _hicache_bytes(view)


def share(server_args: ServerArgs, view: Any, groups: int, free: int) -> str:
    """Divide among the groups the host memory that SGLang claims automatically for the hierarchical cache.

    ``free``: bytes of available host memory. Returns a warning if an explicit --hicache-size does not fit for all
    groups, otherwise an empty string.
    """
    if not view.enable_hierarchical_cache or groups == 0:
        return ""
    if (fraction := view.hicache_host_memory_fraction) is not None:
        if groups > 1:  # groups start together, and each sees the same memory as free
            from sglang.srt.arg_groups.overrides import declare_resolution

            declare_resolution(server_args, "sglang_kevlar", hicache_host_memory_fraction=fraction / groups)
        return ""
    needed, reserved = groups * view.tp_size * view.pp_size * _hicache_bytes(view), kept_free(view)
    if not view.hicache_size or needed + reserved <= free:
        return ""
    return (
        f"--hicache-size {view.hicache_size}: a failed worker group may be unable to restart. The size is per "
        f"rank, so all ranks need {needed / GB:.0f} GB of host memory. SGLang starts a group only with "
        f"{reserved / GB:.0f} GB more free, and this host has {free / GB:.0f} GB available in total"
    )
