"""How the offline Engine converts its arguments."""

from __future__ import annotations

import inspect
from pathlib import Path

import pytest
import torch

from kevlar_testing.fakes.frontend_fakes import plan
from kevlar_testing.release_lines import needs_1_0_2
from sglang_kevlar.config.cli import engine_flags
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.engine import Engine
from sglang_kevlar.server.engine_launch import GroupsEngine

# isort: split
from sglang.srt import plugins
from sglang.srt.server_args import ServerArgs
from sglang.srt.utils import MultiprocessingSerializer


def test_keyword_arguments_become_flags(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(plugins, "load_plugins", lambda: None)  # they would change SGLang for other tests, too
    theirs = {"model_path": Path("/m"), "tp_size": 2, "enable_lora": True, "disable_radix_cache": False, "port": None}
    theirs |= {"lora_paths": {"a": "/p"}, "json_model_override_args": {"a": 1}, "random_seed": -3}
    given = {**theirs, "dllm_fdfo": False, "worker_groups": 2, "no_such": "x"}
    flags = {"--model-path=/m", "--tp-size=2", "--random-seed=-3", '--json-model-override-args={"a": 1}'}
    flags |= {"--enable-lora", "--lora-paths", '{"lora_name": "a", "lora_path": "/p"}', "--no-dllm-fdfo"}
    assert {*engine_flags(given)} == flags | {"--worker-groups=2", "--no-such=x"}
    record = ServerArgs(model_path="m", tp_size=2)
    assert engine_flags({"server_args": record, "worker_groups": 1}) == [
        "--worker-groups=1",
        "--model-path=m",
        "--tp-size=2",
    ]


@needs_1_0_2("--no-enable-lean-attention is new")
@pytest.mark.parametrize(("value", "flag"), [(True, "--enable-lean-attention"), (False, "--no-enable-lean-attention")])
def test_a_field_with_a_separate_negation_keeps_its_value(
    monkeypatch: pytest.MonkeyPatch, value: bool, flag: str
) -> None:
    monkeypatch.setattr(plugins, "load_plugins", lambda: None)
    given = {"model_path": "m", "enable_lean_attention": value}
    assert engine_flags(given) == engine_flags({"server_args": ServerArgs(**given)}) == ["--model-path=m", flag]


def test_cpu_tensors_are_serialized_by_value_so_that_every_group_can_read_them(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(GroupsEngine, "plan", plan(KevlarArgs()), raising=False)
    engine = Engine.__new__(Engine)
    weight = torch.arange(6.0).reshape(2, 3)
    for tensors in ([("w", weight)], {"w": weight}):
        (payload,) = engine.serialize_tensors_per_rank(tensors, None)
        for _ in range(2):
            ((name, read),) = dict(MultiprocessingSerializer.deserialize(payload)).items()
            assert name == "w" and torch.equal(read, weight) and not read.is_shared()


@pytest.mark.parametrize("method", ["generate", "async_generate"])
@pytest.mark.parametrize(
    ("given", "rank"),
    [
        ({"data_parallel_rank": 0}, 0),
        ({"data_parallel_rank": 1, "routed_dp_rank": None}, 1),
        ({"data_parallel_rank": 1, "routed_dp_rank": 2}, 2),
        ({"data_parallel_rank": None}, None),
    ],
)
async def test_generate_takes_the_data_parallel_rank_of_sglang_0_5(method: str, given: dict, rank: int | None) -> None:
    class RoutedError(Exception):
        pass

    def route(routed_dp_rank: int | None) -> None:  # the first step of both methods
        raise RoutedError(routed_dp_rank)

    engine = Engine.__new__(Engine)
    engine._resolve_routed_dp_rank = route
    with pytest.raises(RoutedError) as routed:
        await getattr(engine, method)("prompt", **given)
    assert routed.value.args == (rank,)
    assert "sampling_params" in inspect.signature(getattr(engine, method)).parameters
