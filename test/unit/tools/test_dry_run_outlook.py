"""What a dry run and `recommended` promise is what SGLang and the launch would do."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

import kevlar_testing
from kevlar_testing import recommended_models, warm
from kevlar_testing.paths import UNIT_PROGRAMS
from sglang_kevlar import recommended
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.features import dry_run

pytestmark = pytest.mark.gate

#: GigaChat's resolved flags are hard to save, and MiniMax's pool depends on the GPU.
SOME = ("GigaChat4", "MiniMax-M3.1-Flash", "Step-5-Preview", "Flint-40B")
OTHERS = tuple({command.model for command in recommended.commands()} - set(SOME))


@pytest.mark.parametrize(
    "models", [pytest.param(SOME, id="some"), pytest.param(OTHERS, id="others", marks=pytest.mark.slow)]
)
def test_stored_commands_are_what_a_launch_prepares_on_mocked_gpus(models):
    """If this fails after a change to the launch, run the program with ``--write``."""
    done = warm.python(Path(kevlar_testing.__file__).with_name("recommended_commands.py"), *models)
    assert done.returncode == 0, done.stderr[-3000:]
    found = [msgspec.json.decode(line, type=recommended.Command) for line in done.stdout.splitlines()]
    assert found == [command for command in recommended_models.commands() if command.model in models]


def test_a_dry_run_says_whether_kv_is_replicated_and_why_not(models):
    two = "--worker-groups 2 --keep-kv off"
    cases = {
        f"qwen3.5-f32 {two}": "is on. Its KV pool type (HybridLinearKVPool) was tested with a tiny",
        f"qwen3.5-f32 {two} --mamba-radix-cache-strategy no_buffer --disable-overlap-schedule": "is off: recurrent",
        f"llama-f32 {two} --disable-radix-cache": "is off: ",
        f"llama-f32 {two} --shadow-memory 0": "is off: --shadow-memory 0",
        f"llama-f32 {two} --disable-features kv-promotion": "is off: the optional feature kv-promotion",
        "llama-f32 --worker-groups 2": "is on. Its KV pool type (MHATokenToKVPool)",
        "llama-f32 --worker-groups 1 --load-format presharded": "is on, to this host",
        "llama-f32 --worker-groups 1 --tp-size 2 --next-epoch off": "is on, to this host",
    }
    done = warm.program(UNIT_PROGRAMS / "print_outlooks.py", *(f"--model-path {models}/{case}" for case in cases))
    assert done.returncode == 0, done.stderr[-3000:]
    outlooks = [json.loads(line) for line in done.stdout.splitlines()]
    for expected, (_, replication, _, loss, _) in zip(cases.values(), outlooks, strict=True):
        assert replication.startswith(f"KV cache replication {expected}") and "no GPU" in loss
    assert outlooks[-3][2] == "A restart maps the weights from shared memory"
    assert outlooks[-2][2] == "A restart loads the presharded weights"
    assert "--load-format presharded loads faster" in outlooks[-1][2] and outlooks[-1][2].endswith("support a CPU")
    assert outlooks[0][4] == "After an exception or a crash, the warm standby takes over"
    assert "the ranks reset without a restart" in outlooks[-1][4]
    assert outlooks[-1][0].startswith("This command starts 1 worker group on the CPU")
    assert outlooks[-1][0].endswith("A host with 8 GPUs has capacity for 4 of these groups")


RECOMMENDED = "That flag rules out weight updates"


@pytest.mark.parametrize(
    ("flags", "model", "advice"),
    [
        ({}, {}, RECOMMENDED),
        ({}, {"quantization": "fp8", "config": {"weight_block_size": [128, 128]}}, RECOMMENDED),
        ({}, {"quantization": "modelopt_fp4"}, "do not support the quantization modelopt_fp4"),
        ({}, {"name": "Glm4MoeForCausalLM"}, "do not support the architecture Glm4MoeForCausalLM"),
        ({}, {"name": "OlmoeForCausalLM"}, "are untested with this architecture"),
        ({}, {"is_fp4_experts": True}, "do not support FP4 experts"),
        ({"speculative_algorithm": "EAGLE"}, {}, "do not support speculative decoding"),
        ({"weight_cache_mode": "client"}, {}, "SGLang's weight cache daemons. Weight updates are refused"),
    ],
)
def test_a_dry_run_names_the_faster_load_that_fits_a_gpus_command(monkeypatch, flags, model, advice):
    text = restart_on_a_gpu(monkeypatch, flags, model)
    assert text.endswith(advice) and ("--load-format presharded" in text) == (
        "not support" in advice or "untested" in advice
    )


@pytest.mark.parametrize(
    ("ours", "flags", "model", "expected"),
    [
        ({}, {}, {}, "A restart loads the weights again."),
        ({"keep_kv": "on"}, {}, {}, "A restart finds the weights in GPU memory"),
        ({"keep_kv": "on"}, {}, {"is_fp4_experts": True}, "A restart loads the weights again."),
        ({"keep_kv": "on"}, {}, {"quantization": "awq"}, "A restart loads the weights again."),
        ({"keep_kv": "on"}, {"load_format": "sharded_state"}, {}, "A restart loads the weights again."),
        ({"keep_kv": "on", "reform": "on"}, {}, {}, "keep their weights. A new process loads the weights again."),
        ({"reform": "on", "spare_ranks": 1}, {}, {}, "keep their weights. A new process copies the weights"),
        ({"worker_groups": 2}, {}, {}, "A restart copies the weights from a peer"),
        ({"worker_groups": 2}, {"enable_eplb": True}, {}, "A restart loads the weights again."),
    ],
)
def test_a_dry_run_says_where_a_restart_on_a_gpu_gets_its_weights(monkeypatch, ours, flags, model, expected):
    assert expected in restart_on_a_gpu(monkeypatch, flags, model, **ours)


def restart_on_a_gpu(monkeypatch, flags, model, **ours) -> str:
    from sglang.srt.server_args import ServerArgs

    from kevlar_testing.fakes.frontend_fakes import plan
    from sglang_kevlar.weights import dry_run as weights

    config = SimpleNamespace(
        quantization_config=model.get("config"), architectures=[model.get("name", "LlamaForCausalLM")]
    )
    model = SimpleNamespace(**{"quantization": None, "is_fp4_experts": False, "hf_config": config} | model)
    model.attention_arch = SimpleNamespace(name="MHA")
    monkeypatch.setattr(weights.ModelConfig, "from_server_args", lambda _: model)
    view = ServerArgs(model_path="org/model", device="cuda", **flags)
    on_gpu = msgspec.structs.replace(plan(KevlarArgs(**{"worker_groups": 1} | ours)), on_device=True)
    launch = SimpleNamespace(view=view, server_args=None, asks_for_weight_daemons=False)
    return weights.restart_outlook(on_gpu, launch)


def test_a_dry_run_of_a_frontend_does_not_wait_for_workers(monkeypatch):
    monkeypatch.delattr(dry_run, "_prepare")
    (said,) = dry_run.outlook(["--model-path", "org/model", "--worker-groups", "0"])
    assert said.endswith("the rest is decided on other hosts")


@pytest.mark.slow
@pytest.mark.parametrize("family", ["llama", "mla", "qwen3.5", "nemotron-h", "gpt-oss"])
def test_a_tiny_model_gets_the_expected_pool(models, family):
    done = warm.program(UNIT_PROGRAMS / "print_pools.py", str(models / f"{family}-f32"))
    assert done.returncode == 0, done.stderr[-3000:]
    expected, built = json.loads(done.stdout.splitlines()[-1])
    assert expected and expected == built[: len(expected)] and set(expected) == set(built)
