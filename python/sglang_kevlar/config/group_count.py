"""Decides how many worker groups a launch has, if the operator did not say it."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import msgspec

from sglang_cpu import cgroups
from sglang_kevlar.config.checks import LaunchRefusedError

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs

#: one group that serves, and one that takes over its requests when it is lost
DEFAULT_GROUPS = 2
#: If less than this share of a GPU's memory is free, another process uses it. A desktop takes less than the rest.
_FREE_SHARE = 0.8
#: bytes of memory that a rank needs beside its weights, with SGLang imported
_IMPORTS = 600 << 20
#: upstream's --cpu-offload-gb and --hicache-size count in these
GB = 10**9


class GroupNeeds(msgspec.Struct, frozen=True, kw_only=True):
    """What each worker group needs of its host."""

    ranks: int
    #: values of upstream's --base-gpu-id and --gpu-id-step
    first_device: int = 0
    device_step: int = 1
    #: bytes of host memory
    memory: int = 0
    #: bytes of it that have to be free beside the groups
    kept_free: int = 0
    #: why the flags allow only one group; empty if they allow more
    alone: str = ""


def needs_of(args: Any, model_config: Any, ranks: int, host_memory: int) -> GroupNeeds:
    """By upstream's resolved arguments. ``model_config``: upstream's; None if there is no model to load."""
    alone = ""
    if args.device != "cpu":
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
    taken = ranks * _IMPORTS
    if args.device == "cpu":
        # Upstream uses this share of the free memory for weights and KV.
        taken += int(_weights(args, model_config) / args.mem_fraction_static)
    else:
        taken += int(ranks * args.cpu_offload_gb * GB)
    if args.enable_hierarchical_cache:
        # Without a given size, upstream takes up to this share of the free memory.
        # Each group would find the same memory free.
        share = args.hicache_host_memory_fraction or 1.0
        taken += ranks * args.hicache_size * GB if args.hicache_size else int(share * host_memory)
    return taken


def _weights(args: Any, model_config: Any) -> float:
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
        return int(
            json.loads((directory / "model.safetensors.index.json").read_text(encoding="utf-8"))["metadata"][
                "total_size"
            ]
        )
    except (OSError, ValueError, KeyError, TypeError):
        formats = ("*.safetensors", "*.bin", "*.pt")
        return max(sum(file.stat().st_size for file in directory.glob(files)) for files in formats)


class HostCapacity:
    """What this host has for worker groups when a launch begins."""

    def __init__(self, device: str) -> None:
        """``device``: the type of device on which the ranks compute, as torch calls it."""
        self._device = device
        #: how many GPUs torch sees; None if the ranks compute on CPUs
        self.devices = _device_count(device)
        self.cores = cgroups.cores()
        #: bytes of memory that new processes can use
        self.memory = cgroups.available_memory()

    def is_free(self, device: int) -> bool:
        """Whether no other process uses this GPU."""
        import torch

        try:
            free, total = torch.get_device_module(self._device).mem_get_info(device)
        except RuntimeError:  # another process has the GPU for itself, or it is broken
            return False
        return bool(free >= _FREE_SHARE * total)


def _device_count(device: str) -> int | None:
    """How many devices torch sees; None for CPUs, which all ranks share."""
    if device == "cpu":
        return None
    import torch

    return int(torch.get_device_module(device).device_count())


class GroupCount(msgspec.Struct, frozen=True):
    groups: int
    #: why there are not more groups, as words that follow "because"; empty if there are as many as wanted
    reason: str = ""


def choose(needs: GroupNeeds, host: HostCapacity, *, standbys: int, others_join: bool) -> GroupCount:
    """As many groups as the host has room for, but at most two, or more if ``standbys`` need that.

    If there are too few GPUs for one group, the answer is 0 if groups on other hosts can join. Else this raises
    LaunchRefusedError.
    """
    fewest = standbys + 1
    wanted = max(DEFAULT_GROUPS, fewest)
    held = wanted if host.devices is None else _held_by_devices(needs, host.devices)
    if held < fewest:
        reason = f"torch sees {host.devices} GPU(s)"
        if others_join and not standbys:
            return GroupCount(0, f"a group takes {needs.ranks} GPU(s), and {reason}")
        what = f"--standby-groups {standbys} needs {fewest} worker groups" if standbys else "a worker group is to start"
        begin = "" if needs.first_device == 0 else f" from --base-gpu-id {needs.first_device} on"
        raise LaunchRefusedError(f"{what} with {needs.ranks} rank(s) (tp-size x pp-size){begin}, but {reason}")
    if held < wanted:
        return GroupCount(held, f"another would take {needs.ranks} GPU(s) more")
    chosen = GroupCount(wanted)
    for limit in _limits(needs, host, wanted):
        # An operator who asks for standbys has decided that there is room.
        # And the first group starts in any case, as SGLang would.
        if max(fewest, limit.groups) < chosen.groups:
            chosen = GroupCount(max(fewest, limit.groups), limit.reason)
    return chosen


def _held_by_devices(needs: GroupNeeds, devices: int) -> int:
    return len(range(needs.first_device, devices, needs.device_step)) // needs.ranks


def _limits(needs: GroupNeeds, host: HostCapacity, wanted: int) -> Iterator[GroupCount]:
    """Yield the limits that follow from flags, memory, cores, and from other processes on the GPUs."""
    if needs.alone:
        yield GroupCount(1, needs.alone)
    if needs.memory:
        room = max(0, host.memory - needs.kept_free)
        each, free = needs.memory / 2**30, room / 2**30
        reason = f"each takes some {each:.1f} GiB of host memory, of which {free:.1f} are free"
        if needs.kept_free:
            reason += f" beside the {needs.kept_free / 2**30:.0f} that SGLang leaves"
        yield GroupCount(room // needs.memory, reason)
    if host.devices is None:
        # The ranks of a group compute in step, so one that waits for a core delays the others.
        yield GroupCount(host.cores // needs.ranks, f"each rank needs a core, and there are {host.cores}")
        return
    for place in range(needs.ranks, wanted * needs.ranks):
        device = needs.first_device + place * needs.device_step
        if not host.is_free(device):
            yield GroupCount(place // needs.ranks, f"another process uses GPU {device}")
            return


#: bytes that upstream wants free on the host beside the caches
_KEPT_FREE = 10 << 30


def kept_free(view: Any) -> int:
    """Bytes of host memory that have to be free beside the hierarchical caches of all groups, or upstream starts none.

    ``view``: upstream's values in effect.
    """
    if not view.enable_hierarchical_cache:
        return 0
    # Each rank asks for the memory of all ranks of its group. The last one does when the others have theirs.
    return _KEPT_FREE + (view.tp_size * view.pp_size - 1) * view.hicache_size * GB


def share(server_args: ServerArgs, view: Any, groups: int, free: int) -> str:
    """Give each group its part of the memory that upstream takes by itself.

    ``free``: bytes of host memory. Returns a warning if the memory that the operator
    has set is not there for all groups.
    """
    if not view.enable_hierarchical_cache or groups == 0:
        return ""
    if (part := view.hicache_host_memory_fraction) is not None:
        if groups > 1:  # they start together, and each finds the same memory free
            from sglang.srt.arg_groups.overrides import declare_resolution

            declare_resolution(server_args, "sglang_kevlar", hicache_host_memory_fraction=part / groups)
        return ""
    taken, beside = groups * view.tp_size * view.pp_size * view.hicache_size * GB, kept_free(view)
    if not view.hicache_size or taken + beside <= free:
        return ""
    return (
        f"--hicache-size {view.hicache_size}: a worker group that is lost may not come back. That is the size for one "
        f"rank, so all ranks take {taken / GB:.0f} GB of host memory. SGLang starts a group only with "
        f"{beside / GB:.0f} GB free beside that, and this host has {free / GB:.0f} GB for both"
    )
