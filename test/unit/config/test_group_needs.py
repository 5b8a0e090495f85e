"""The host resources that a worker group needs, derived from SGLang's resolved arguments."""

from __future__ import annotations

import json
from importlib.util import find_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch

from kevlar_testing.release_lines import IS_BEFORE_1_0_2, needs_1_0_2
from sglang_cpu import torchvision_shim
from sglang_kevlar.config import drop_in, group_count
from sglang_kevlar.config.group_count import needs_of, size_of_weights

GB = 10**9
ARGS = {
    "device": "cuda", "base_gpu_id": 0, "gpu_id_step": 1, "weight_cache_mode": "off", "weight_cache_socket": None,
    "numa_node": None, "cpu_offload_gb": 0, "enable_hierarchical_cache": False, "hicache_size": 0,
    "tp_size": 1, "pp_size": 1, "hicache_host_memory_fraction": 0.8, "hicache_mamba_size": None,
    "mem_fraction_static": 0.5, "load_format": "auto", "revision": None,
}  # fmt: skip


def needs(ranks: int = 1, model_config: Any = None, **args: object) -> Any:
    return needs_of(SimpleNamespace(**{**ARGS, **args}), model_config, ranks, 1000 * GB)


def test_flags_that_name_one_device_allow_only_one_group() -> None:
    assert needs().alone == ""
    assert "--weight-cache-socket" in needs(weight_cache_mode="client", weight_cache_socket="/s").alone
    assert needs(weight_cache_mode="client").alone == ""
    assert needs(ranks=2, numa_node=[0, 0]).alone == "--numa-node has no entry for GPU 3"
    assert needs(ranks=2, numa_node=[0, 0, 1, 1]).alone == ""
    assert needs(device="cpu", numa_node=[0]).alone == ""


def test_in_place_of_sglang_one_group_starts_and_no_other_gpu_is_touched(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(drop_in.ENVIRONMENT, "1")
    host: Any = SimpleNamespace(devices=8, cores=64, memory=1000 * GB, is_free=pytest.fail)
    assert group_count.choose(needs(ranks=2), host, standbys=0, others_join=False).groups == 1


def test_host_memory_of_a_gpu_group_follows_its_flags() -> None:
    bare = needs(ranks=2).memory
    assert needs(ranks=2, cpu_offload_gb=10).memory == bare + 20 * GB
    assert needs(ranks=2, enable_hierarchical_cache=True, hicache_size=30).memory == bare + 60 * GB
    assert needs(ranks=2, enable_hierarchical_cache=True).memory == bare + 800 * GB
    assert needs(device="cpu", enable_hierarchical_cache=True, hicache_size=30).memory >= 30 * GB
    assert (needs().kept_free, needs(enable_hierarchical_cache=True).kept_free) == (0, 10 << 30)


@needs_1_0_2("--hicache-mamba-size is new")
def test_the_host_pool_for_recurrent_states_counts_toward_host_memory() -> None:
    flags = {"enable_hierarchical_cache": True, "hicache_size": 30}
    assert needs(ranks=2, **flags, hicache_mamba_size=5).memory == needs(ranks=2, **flags).memory + 10 * GB


def hierarchical(**args: object) -> Any:
    given = {"enable_hierarchical_cache": True, "hicache_host_memory_fraction": None, "tp_size": 2, "pp_size": 1}
    return SimpleNamespace(**{**ARGS, **given, **args})


def test_a_restarting_group_needs_sglangs_memory_reserve() -> None:
    upstream = Path(find_spec("sglang").origin).parent / "srt/mem_cache/pool_host/base.py"
    at_most = "10 * (1024**3)\n" if IS_BEFORE_1_0_2 else "min(\n    10 * (1024**3), "
    assert f"HICACHE_HOST_MEMORY_RESERVE_BYTES: int = {at_most}" in upstream.read_text()
    # The last rank of a restarting group finds the memory of three ranks in use, and asks for the memory of two.
    view, enough = hierarchical(hicache_size=30), (3 + 2) * 30 * GB + 10 * 1024**3
    assert group_count.share(None, view, 2, enough) == ""
    message = group_count.share(None, view, 2, enough - 1)
    assert "may be unable to restart" in message and "all ranks need 120 GB" in message
    assert group_count.share(None, view, 0, 0) == group_count.share(None, hierarchical(hicache_size=0), 2, 0) == ""


def test_groups_divide_the_automatic_hicache_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    torchvision_shim.install()
    from sglang.srt.arg_groups import overrides

    declared: dict[str, float] = {}
    monkeypatch.setattr(overrides, "declare_resolution", lambda _args, _source, **fields: declared.update(fields))
    assert group_count.share(None, hierarchical(hicache_host_memory_fraction=0.8), 1, 0) == ""
    assert not declared
    assert group_count.share(None, hierarchical(hicache_host_memory_fraction=0.8), 4, 0) == ""
    assert declared == {"hicache_host_memory_fraction": 0.2}


def test_weights_count_toward_host_memory_on_a_cpu(tmp_path: Path) -> None:
    (tmp_path / "a.safetensors").write_bytes(bytes(600))
    (tmp_path / "b.safetensors").write_bytes(bytes(400))
    (tmp_path / "pytorch_model.bin").write_bytes(bytes(900))
    assert size_of_weights(tmp_path) == 1000
    half = SimpleNamespace(dtype=torch.bfloat16, hf_config=SimpleNamespace(dtype=torch.bfloat16))
    wide = SimpleNamespace(dtype=torch.float32, hf_config=SimpleNamespace(dtype=torch.bfloat16))
    bare = needs(device="cpu").memory
    here = {"device": "cpu", "model_path": str(tmp_path)}
    assert needs(model_config=half, **here).memory == bare + 2000, "half of the free memory is for weights and KV"
    assert needs(model_config=wide, **here).memory == bare + 4000
    assert needs(model_config=half, **here, load_format="dummy").memory == bare
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps({"metadata": {"total_size": 700}}))
    assert size_of_weights(tmp_path) == 700
    assert size_of_weights(tmp_path / "nowhere") == 0
