"""Which ranks retain their weights across epochs, and how that affects the free memory that SGLang measures."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.release_lines import needs_1_0_2
from sglang_cpu import torchvision_shim

torchvision_shim.install()

import torch  # noqa: E402
from sglang.srt.distributed import bootstrap  # noqa: E402
from sglang.srt.model_executor import model_runner  # noqa: E402

from sglang_kevlar.rank_reuse import communicators, retained_model  # noqa: E402
from sglang_kevlar.weights.messages import FetchWeightsReq  # noqa: E402

GB = 1 << 30
LATE_SIZING = "SGLANG_ENABLE_POST_CAPTURE_KV_SIZING"


def on_a_device(**other: Any) -> Any:
    graphs = SimpleNamespace(prefill=SimpleNamespace(backend="breakable"), decode=SimpleNamespace(backend="full"))
    flags = ["enable_mscclpp", "enable_torch_symm_mem", "enable_symm_mem", "pre_warm_nccl"]
    flags += ["enable_tp_lm_head_all_to_all"]
    plain: dict[str, Any] = {
        "device": "cuda",
        "tp_size": 2,
        "pp_size": 1,
        "disable_custom_all_reduce": True,
        "flashinfer_allreduce_fusion_backend": None,
        "cuda_graph_config": graphs,
        "pp_transport_backend": "auto",
        "_auto_kv_sizing_decision": SimpleNamespace(active=False),
    }
    return SimpleNamespace(**{**plain, **dict.fromkeys(flags, False), **other})


def reasons(args: Any) -> list[str]:
    return [reason for reason, holds in retained_model._why_not_with_nccl(args).items() if holds]


@pytest.mark.parametrize(
    ("field", "value", "why"),
    [
        ("disable_custom_all_reduce", False, "--disable-custom-all-reduce"),
        ("flashinfer_allreduce_fusion_backend", "auto", "fused all-reduces"),
        ("enable_symm_mem", True, "--enable-symm-mem"),
        ("pre_warm_nccl", True, "--pre-warm-nccl"),
        pytest.param("pp_transport_backend", "copy_engine", "--pp-transport-backend", marks=needs_1_0_2("a new flag")),
    ],
)
def test_features_that_block_on_a_crashed_rank_outside_nccl_must_be_off(field: str, value: Any, why: str) -> None:
    assert reasons(on_a_device()) == []
    (reason,) = reasons(on_a_device(**{field: value}))
    assert why in reason
    assert reasons(on_a_device(**{field: value}, tp_size=1)) == []  # there is no peer to wait for


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("TORCH_DISTRIBUTED_DEBUG", "DETAIL"),
        ("SGLANG_PP_SKIP_PURE_CHUNKED_OUTPUT_COMM", "1"),
        (LATE_SIZING, "1"),
    ],
)
def test_environment_variables_that_prevent_leaving_an_epoch_are_named(
    monkeypatch: pytest.MonkeyPatch, name: str, value: str
) -> None:
    monkeypatch.setenv(name, value)
    (reason,) = reasons(on_a_device())
    assert name in reason


def test_torch_compile_graphs_are_refused_even_with_a_single_rank() -> None:
    graphs = SimpleNamespace(prefill=SimpleNamespace(backend="tc_piecewise"), decode=SimpleNamespace(backend="full"))
    (reason,) = reasons(on_a_device(cuda_graph_config=graphs, tp_size=1))
    assert "torch.compile" in reason


@needs_1_0_2("only a variable turns the late sizing on")
def test_a_pool_that_sglang_sizes_after_capture_unasked_is_refused() -> None:
    (reason,) = reasons(on_a_device(_auto_kv_sizing_decision=SimpleNamespace(active=True)))
    assert f"{LATE_SIZING}=0" in reason


@needs_1_0_2("ranks do not agree on a load")
def test_a_rank_that_must_load_does_not_wait_for_ranks_with_retained_weights(monkeypatch: pytest.MonkeyPatch) -> None:
    from sglang.srt.weight_cache import snapshot_loader

    monkeypatch.setattr(bootstrap, "get_available_gpu_memory", bootstrap.get_available_gpu_memory)  # restored later
    monkeypatch.setattr(
        model_runner, "load_model_with_memory_saver", lambda **_: [snapshot_loader.resolve_load_group("all ranks")]
    )
    monkeypatch.setattr(communicators, "groups", dict)
    retained_model.RetainedModel()
    assert model_runner.load_model_with_memory_saver(is_draft_worker=False) == [None]
    assert snapshot_loader.resolve_load_group("all ranks") == "all ranks"


@needs_1_0_2("only --pre-warm-nccl warms NCCL up")
def test_a_rank_without_communicators_does_not_warm_them_up() -> None:
    """SGLang does that unasked if there are several pipeline stages of several ranks."""
    with retained_model.kv_api.loading_alone():
        bootstrap._prewarm_nccl()


def test_the_pool_is_sized_as_if_retained_weights_were_not_loaded_yet(monkeypatch: pytest.MonkeyPatch) -> None:
    model = torch.nn.Sequential(torch.nn.Linear(1024, 1024, bias=False), torch.nn.Linear(1024, 1024, bias=False))
    model[1].weight = model[0].weight
    model.register_buffer("table", torch.zeros(1024, dtype=torch.float64))
    assert retained_model.size(model) == 4 * 1024 * 1024 + 8 * 1024
    free = 10.0
    monkeypatch.setattr(bootstrap, "get_available_gpu_memory", lambda device, gpu_id, empty_cache: free)
    loader = SimpleNamespace(preloaded_weights_bytes=0)
    loaded = SimpleNamespace(model=model, loader=loader)
    monkeypatch.setattr(model_runner, "load_model_with_memory_saver", lambda **_: loaded)
    monkeypatch.setattr(communicators, "groups", dict)
    kept = retained_model.RetainedModel()

    def measure() -> float:
        return float(bootstrap.get_available_gpu_memory("cpu", 0))

    assert measure() == free
    assert model_runner.load_model_with_memory_saver(is_draft_worker=False) is loaded
    assert measure() == pytest.approx(free + retained_model.size(model) / GB, rel=1e-6)
    # SGLang gets the size of a daemon's weights from the loader, and adds it when the scheduler is created.
    loader.preloaded_weights_bytes = retained_model.size(model)
    assert measure() == free
    loader.preloaded_weights_bytes = 0
    kept.observe([FetchWeightsReq(ticket="", endpoints=[], timeout=1.0)])  # the model will be reloaded
    assert measure() == free


def test_ranks_with_and_without_retained_weights_agree_on_free_memory(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise their KV pools would differ in size, and their schedulers would decide differently."""
    kept = retained_model.RetainedModel.__new__(retained_model.RetainedModel)
    kept._loaded = SimpleNamespace(
        model=torch.nn.Linear(1024, 1024, bias=False), loader=SimpleNamespace(preloaded_weights_bytes=0)
    )
    kept._free = lambda *_, **__: 10.0
    others = 9.5 * GB

    def least(here: torch.Tensor, op: Any, group: Any) -> None:
        assert op == torch.distributed.ReduceOp.MIN and group == "all"
        here.fill_(min(float(here), others))

    monkeypatch.setattr(torch.distributed, "all_reduce", least)
    assert kept._free_before_load("cpu", 0, True, cpu_group="all") == pytest.approx(9.5)
