"""`runtime.launcher.prepare` computes the launch plan once, and refuses an unworkable launch before anything starts."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
import pytest

from kevlar_testing import warm
from kevlar_testing.fakes.preparation import CONFIG, Done, outcomes
from kevlar_testing.paths import UNIT_PROGRAMS
from sglang_kevlar.config import checks, keys
from sglang_kevlar.config.plan import EXIT_CONFIG, KevlarArgs
from sglang_kevlar.runtime.launcher import prepare

pytestmark = pytest.mark.gate

LOAD = UNIT_PROGRAMS / "load_saved_args.py"


@pytest.fixture(scope="module")
def done(tmp_path_factory) -> dict[str, Done]:
    """The outcome of every case, by name."""
    top = tmp_path_factory.mktemp("prepare")
    for model, config in (("model", json.dumps(CONFIG)), ("broken", "{"), ("empty", json.dumps(CONFIG))):
        (top / model).mkdir()
        (top / model / "config.json").write_text(config)
    (top / "model/model.safetensors").touch()
    model = ["--model-path", str(top / "model"), "--device", "cpu"]
    lora = ["--enable-lora", "--lora-paths", "a=/nowhere/a", "--max-lora-rank", "8", "--lora-target-modules", "q_proj"]
    exact = ["--enable-deterministic-inference", "--attention-backend", "torch_native"]
    cases = {
        "good": [*model, "--tp-size", "2", "--port", "35123", *lora, *exact],
        "unsupported": [*model, "--grpc-port", "5000", "--encoder-only"],
        "broken model": ["--model-path", str(top / "broken"), "--device", "cpu"],
        "no weights": ["--model-path", str(top / "empty"), "--device", "cpu"],
        "no folder": ["--model-path", "/no/such", "--device", "cpu"],
        "no name": ["--model-path", "no/such--model", "--device", "cpu"],
        "unknown flag": ["--model-path", "m", "--no-such-flag"],
        "divided attention": [*model, "--tp-size", "2", "--attn-dp-size", "2"],
        "one daemon": [*model, "--tp-size", "2", "--weight-cache-mode", "client", "--weight-cache-socket", "/tmp/s"],
        "daemons": [*model, "--tp-size", "2", "--weight-cache-mode", "client"],
    }
    kevlar = msgspec.json.encode(KevlarArgs(worker_groups=3)).decode()
    cases["no radix cache"] = [*model, "--disable-radix-cache"]
    return outcomes(top, {name: (["--kevlar", kevlar, "--", *argv], None) for name, argv in cases.items()})


def test_the_log_names_the_flag_that_switches_replication_off(done):
    log = done["no radix cache"].stderr
    assert "KV cache replication is off: KV is not reused with --disable-radix-cache." in log
    assert "--keep-kv" not in log and "--shadow-memory" not in log
    assert "replication is off" not in done["good"].stderr


def test_preparation_writes_the_server_args_and_the_plan(done):
    plan = done["good"].plan
    assert (plan.tp_size, plan.pp_size, plan.port, plan.launch_id) == (2, 1, 35123, "abc")
    assert plan.kevlar.worker_groups == 3
    assert plan.gpu_ids == [[0, 0]] * 3
    assert (done["good"].directory / "server_args.pickle").stat().st_mode & 0o77 == 0

    loads = [warm.program(LOAD, plan.server_args_file) for _ in range(2)]
    assert [load.returncode for load in loads] == [0, 0], loads[0].stderr
    first, second = (load.stdout.splitlines()[-1] for load in loads)
    assert first == second
    assert first.endswith("True 64 1") and "('a', '" in first


@pytest.mark.parametrize(
    ("case", "said"),
    [
        ("unsupported", "--grpc-port 5000:"),
        ("unsupported", "--encoder-only:"),
        ("broken model", "error: cannot load the model '"),
        ("no weights", "/empty: there are no weights in this folder (.safetensors, .bin, .pt)"),
        # `config.flag_errors` finds most of these errors earlier, but not on a host that joins.
        ("no folder", "error: --model-path /no/such: no such directory"),
        ("no name", "no/such--model is not a local directory. Looking it up on the model hub."),
        ("no name", "cannot load the model 'no/such--model', which is not a local directory: "),
        ("divided attention", "--attn-dp-size 2: SGLang has no data-parallel attention for LlamaFor"),
        ("one daemon", "--weight-cache-socket /tmp/s: names one daemon"),
    ],
)
def test_an_unworkable_launch_is_refused_with_the_reason(done, case, said):
    refused = done[case]
    assert refused.status == EXIT_CONFIG and said in refused.stderr
    assert not (refused.directory / "plan.json").exists()


def test_a_command_line_that_sglang_cannot_parse_exits_2_in_one_line(done):
    refused = done["unknown flag"]
    assert refused.status == 2
    assert "unrecognized arguments: --no-such-flag" in refused.stderr.splitlines()[-1]
    assert "usage:" not in refused.stderr


def test_each_rank_may_have_its_own_weight_cache_daemon(done):
    assert done["daemons"].status == 0, done["daemons"].stderr


def test_tracing_is_refused_without_its_packages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("importlib.util.find_spec", lambda name: None)
    checks.tracing(False)
    with pytest.raises(prepare.LaunchRefusedError, match="pip install"):
        checks.tracing(True)


def test_a_non_loopback_address_needs_a_cluster_key(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(keys.ENVIRONMENT, raising=False)
    for args in (KevlarArgs(), KevlarArgs(advertise="127.0.0.1")):
        checks.cluster_key(args)
    with pytest.raises(prepare.LaunchRefusedError, match=r"--advertise 10\.0\.0\.1: .*--cluster-key-file"):
        checks.cluster_key(KevlarArgs(advertise="10.0.0.1"))
    file = tmp_path / "key"
    with pytest.raises(prepare.LaunchRefusedError, match="cannot read the cluster key"):
        checks.cluster_key(KevlarArgs(cluster_key_file=str(file)))
    file.touch(0o600)
    file.write_text(keys.generate())
    checks.cluster_key(KevlarArgs(advertise="10.0.0.1", cluster_key_file=str(file)))
    monkeypatch.setenv(keys.ENVIRONMENT, file.read_text())
    checks.cluster_key(KevlarArgs(advertise="10.0.0.1"))


def test_flags_that_make_stream_events_irreproducible_are_refused_with_peers() -> None:
    peers = KevlarArgs(peers="a=127.0.0.1:7000,b=127.0.0.1:7001", frontend_name="a")
    for size in (0, 1):
        with pytest.raises(prepare.LaunchRefusedError, match=rf"--batch-notify-size {size}: with --peers"):
            checks.peers(peers, size)
        checks.peers(KevlarArgs(), size)
    checks.peers(peers, 2)


def assign(groups, ranks, base=0, step=1, available=8):
    return prepare.assign_devices(groups, ranks, base=base, step=step, available=available)


def test_devices_are_assigned_by_group_and_rank():
    assert assign(2, 2) == [[0, 1], [2, 3]]
    assert assign(2, 2, base=4) == [[4, 5], [6, 7]]
    assert assign(2, 2, step=2) == [[0, 2], [4, 6]]
    assert assign(3, 1, available=None) == [[0], [0], [0]]


def test_too_few_devices_are_refused_with_the_numbers():
    with pytest.raises(
        prepare.LaunchRefusedError, match=r"--worker-groups 3 .*needs 12 GPU\(s\).*torch sees 8; one group"
    ):
        assign(3, 4)
    with pytest.raises(prepare.LaunchRefusedError, match=r"needs 32 GPU\(s\), but torch sees 8$"):
        assign(2, 16)
    with pytest.raises(prepare.LaunchRefusedError, match=r"up to index 8 .*--base-gpu-id 5.*torch sees 8"):
        assign(2, 2, base=5)
