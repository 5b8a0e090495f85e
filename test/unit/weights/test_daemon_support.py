"""Which launches start weight cache daemons, and which are told of them."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from kevlar_testing.fakes.frontend_fakes import plan
from sglang_cpu import torchvision_shim
from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.outages import SLOW_LOAD_S, Outages

torchvision_shim.install()

from sglang.srt.arg_groups import model_override_base  # noqa: E402
from sglang.srt.server_args import ServerArgs  # noqa: E402

from sglang_kevlar.weights.daemons import support  # noqa: E402
from sglang_kevlar.weights.daemons.preparation import DaemonPreparation  # noqa: E402

EXPANDS = {"PYTORCH_CUDA_ALLOC_CONF": "max_split_size_mb:64, expandable_segments:True"}


@pytest.fixture(autouse=True)
def model(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    config = SimpleNamespace(architectures=["LlamaForCausalLM"])
    model = SimpleNamespace(quantization=None, is_fp4_experts=False, hf_config=config)
    model.attention_arch = SimpleNamespace(name="MHA")
    monkeypatch.setattr(model_override_base, "model_config_of", lambda _: model)
    return model


def prepared(asks: bool = True, argv: tuple[str, ...] = (), keep_kv: str = "auto", **flags: Any) -> LaunchPlan:
    args = ServerArgs(model_path="org/model", **{"device": "cuda"} | flags)
    launch = SimpleNamespace(server_args=args, view=args, argv=argv, join=None, asks_for_weight_daemons=asks)
    on_gpu = msgspec.structs.replace(plan(KevlarArgs(keep_kv=keep_kv)), on_device=True)
    return DaemonPreparation().extend_plan(on_gpu, launch)


def test_the_flag_starts_daemons_and_is_recommended_without_it() -> None:
    assert prepared().has_weight_daemons and not prepared().slow_load_advice
    without = prepared(asks=False)
    assert not without.has_weight_daemons and "rules out weight updates" in without.slow_load_advice
    assert not prepared(asks=False, weight_cache_mode="client").slow_load_advice


@pytest.mark.parametrize(
    ("flags", "variables", "reason"),
    [
        ({"device": "cpu"}, {}, "a CPU"),
        ({"speculative_algorithm": "EAGLE"}, {}, "speculative decoding"),
        ({"enable_memory_saver": True}, {}, "--enable-memory-saver"),
        ({"dense_dwdp_size": 2}, {}, "--dense-dwdp-size"),
        ({"load_format": "dummy"}, {}, "--load-format dummy"),
        ({"keep_kv": "on"}, {}, "--keep-kv on"),
        ({}, EXPANDS, "expandable_segments in PYTORCH_CUDA_ALLOC_CONF"),
    ],
)
def test_an_unsupported_launch_starts_without_daemons_and_says_why(flags, variables, reason, monkeypatch, caplog):
    for name, value in variables.items():
        monkeypatch.setenv(name, value)
    assert not prepared(**flags).has_weight_daemons
    assert reason in caplog.text and "--weight-cache-mode daemon has no effect" in caplog.text
    assert not prepared(asks=False, **flags).slow_load_advice


@pytest.mark.parametrize(
    ("architecture", "starts", "is_recommended"),
    [("Qwen3ForCausalLM", True, True), ("OlmoeForCausalLM", True, False), ("Glm4MoeForCausalLM", False, False)],
)
def test_only_a_tested_architecture_gets_the_advice_and_only_a_broken_one_is_refused(
    model, caplog, architecture: str, starts: bool, is_recommended: bool
) -> None:
    model.hf_config.architectures = [architecture]
    assert prepared().has_weight_daemons is starts
    assert (f"do not support the architecture {architecture}" in caplog.text) is not starts
    assert bool(prepared(asks=False).slow_load_advice) is is_recommended


def test_a_model_with_mla_starts_without_daemons(model, caplog) -> None:
    model.attention_arch.name = "MLA"
    assert not prepared().has_weight_daemons and "do not support MLA" in caplog.text


@pytest.mark.parametrize("is_b200", [False, True])
def test_block_fp8_gets_no_daemons_on_a_gpu_that_repacks_its_scales(model, is_b200: bool) -> None:
    from sglang.srt.runtime_context import override_platform

    with override_platform(is_sm100=is_b200):
        assert prepared().has_weight_daemons
        model.quantization = "fp8"
        model.hf_config.quantization_config = {"weight_block_size": [128, 128]}
        assert prepared().has_weight_daemons is not is_b200
        assert bool(prepared(asks=False).slow_load_advice) is not is_b200


def test_vmm_fd_works_with_expandable_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(*next(iter(EXPANDS.items())))
    assert prepared(weight_cache_transport="vmm_fd").has_weight_daemons


def test_a_start_may_take_as_long_as_the_operator_allows_the_daemons() -> None:
    assert prepared(argv=("--weight-cache-timeout", "7200"), weight_cache_timeout=7200).kevlar.start_timeout == 7200


@pytest.mark.parametrize("load_s", [1.0, SLOW_LOAD_S])
def test_only_the_summary_of_a_slow_load_has_the_advice(load_s: float) -> None:
    outages = Outages()
    outages.slow_load_advice = support.ADVICE
    outages.lost(0, 0.0)
    outages.ready(0, 99.0, 99.0, InitInfo(startup_time={"load_weight": load_s}))
    assert str(outages.serves(0, 99.0)).endswith(support.ADVICE) is (load_s == SLOW_LOAD_S)
