"""How existing `sglang.launch_server` commands are planned on hosts with 0, 1, 2 and 8 GPUs."""

from __future__ import annotations

import json

import msgspec
import pytest

from kevlar_testing.fakes.preparation import CONFIG, Done, outcomes
from sglang_kevlar.config import cli, removed_flags
from sglang_kevlar.config.plan import EXIT_CONFIG

pytestmark = pytest.mark.gate

#: the host's GPU count, and the flags after the model path
CASES: dict[str, tuple[int, str]] = {
    "one": (1, ""),
    "eight": (8, ""),
    "none": (0, ""),
    "all in one": (8, "--tp 8"),
    "patient": (1, "--hold-timeout 5"),
    "asked for too many": (1, "--worker-groups 2"),
    "standby without room": (1, "--standby-groups 1"),
    "frontend": (0, "--listen 127.0.0.1:31999"),
    "replicas": (8, "--dp-size 4 --worker-groups 4 --tp 2"),
    "replicas by another name": (8, "--data-parallel-size 3 --listen 127.0.0.1:31999"),
    "replicas without room": (2, "--dp-size 4"),
    "replicas otherwise": (8, "--dp-size 4 --worker-groups 2"),
    "replicas on standby": (8, "--dp-size 2 --standby-groups 2"),
    "data-parallel attention": (8, "--dp-size 2 --tp 2 --enable-dp-attention"),
    "dropped": (1, "--speculative-skip-dp-mlp-sync --cuda-graph-tc-compiler eager"),
    "dropped in a file": (1, "--config FILE"),
}


@pytest.fixture(scope="module")
def done(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Done]:
    top = tmp_path_factory.mktemp("commands")
    (top / "model").mkdir()
    (top / "model/config.json").write_text(json.dumps(CONFIG))
    (top / "qwen").mkdir()
    for folder in ("model", "qwen"):
        (top / folder / "model.safetensors").touch()
    qwen = CONFIG | {"architectures": ["Qwen3ForCausalLM"], "model_type": "qwen3"}
    (top / "qwen/config.json").write_text(json.dumps(qwen))
    (top / "flags.yaml").write_text(
        "cuda-graph-tc-compiler: eager\nspeculative-skip-dp-mlp-sync: true\nworker-groups: 3\nkeep-kv: off\n"
    )
    commands = {}
    for name, (gpus, flags) in CASES.items():
        # SGLang has no data-parallel attention for Llama.
        model = "qwen" if "attention" in name else "model"
        argv = ["--model-path", str(top / model), "--device", "cuda", "--port", "0"]
        argv += flags.replace("FILE", str(top / "flags.yaml")).split()
        kevlar, theirs = cli.split_args(argv)
        theirs = removed_flags.translated(theirs)
        own = ["--kevlar", msgspec.json.encode(kevlar).decode(), "--left-open", *cli.left_open(argv)]
        commands[name] = ([*own, "--", *theirs], gpus)
    return outcomes(top, commands)


@pytest.mark.parametrize(
    ("name", "gpu_ids"),
    [
        ("one", [[0]]),
        ("eight", [[0], [1]]),
        ("all in one", [[0, 1, 2, 3, 4, 5, 6, 7]]),
        ("frontend", []),
        ("data-parallel attention", [[0, 1], [2, 3]]),
        ("replicas", [[0, 1], [2, 3], [4, 5], [6, 7]]),
        ("replicas by another name", [[0], [1], [2]]),
    ],
)
def test_a_command_yields_the_expected_groups_and_devices(
    done: dict[str, Done], name: str, gpu_ids: list[list[int]]
) -> None:
    plan = done[name].plan
    assert plan.gpu_ids == gpu_ids
    assert plan.kevlar.worker_groups == len(gpu_ids)


@pytest.mark.parametrize(
    ("name", "said"),
    [
        ("none", "--device cuda, but this replica has no GPU"),
        ("asked for too many", "--worker-groups 2 with 1 rank(s) each"),
        ("standby without room", "--standby-groups 1 needs 2 worker groups"),
        ("replicas without room", "--dp-size 4 with 1 rank(s) each (tp-size x pp-size) needs 4 GPU(s)"),
        ("replicas otherwise", "--dp-size 4: says that there are 4 worker groups, and --worker-groups 2"),
        ("replicas on standby", "--standby-groups 2: must be less than --dp-size 2"),
    ],
)
def test_an_impossible_command_is_rejected_by_name(done: dict[str, Done], name: str, said: str) -> None:
    assert done[name].status == EXIT_CONFIG
    assert said in done[name].stderr and "Traceback" not in done[name].stderr


def test_default_hold_timeout_is_longer_with_a_single_group(done: dict[str, Done]) -> None:
    waits = {name: done[name].plan.kevlar.hold_timeout for name in ("one", "eight", "patient", "frontend")}
    assert waits == {"one": 600, "eight": 60, "patient": 5, "frontend": 60}


def test_the_log_explains_the_chosen_group_count(done: dict[str, Done]) -> None:
    assert "2 worker groups on 2 of 8 GPUs; a failed group's requests resume on the other." in done["eight"].stderr
    assert "1 worker group on 8 of 8 GPUs, because another would need 8 more GPU(s); if" in done["all in one"].stderr


def test_a_joining_group_gets_dp_size_one(done: dict[str, Done]) -> None:
    argv = done["replicas by another name"].plan.argv
    assert argv.index("--data-parallel-size") < argv.index("--dp-size") and argv[argv.index("--dp-size") + 1] == "1"


@pytest.mark.parametrize("name", ["dropped", "dropped in a file"])
def test_flags_that_a_later_release_dropped_only_cause_a_warning(done: dict[str, Done], name: str) -> None:
    assert len(done[name].plan.gpu_ids) == 1
    for flag in ("--cuda-graph-tc-compiler", "--speculative-skip-dp-mlp-sync"):
        assert f"{flag} is ignored: SGLang 0.5.23" in done[name].stderr
