"""The command line of launch_worker_group: invalid input is reported by name, and unset flags come from the
frontend."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from sglang_kevlar.cluster import join_config
from sglang_kevlar.cluster.preparation import for_groups
from sglang_kevlar.config.plan import KevlarArgs, NodeArgs

AT = "127.0.0.1:1000"


def test_our_flags_are_separated_from_sglangs() -> None:
    flags, theirs = join_config.split_args(
        [
            "--join",
            f"{AT}, [::1]:2",
            "--tp-size",
            "2",
            "--name",
            "a-1",
            "--standby",
            "--hang-timeout=9",
            "--device",
            "cpu",
        ]
    )
    assert flags.frontends == [AT, "[::1]:2"] and flags.name == "a-1" and flags.standby
    assert flags.given == {"hang_timeout": 9.0} and theirs == ["--tp-size", "2", "--device", "cpu"]


def test_multi_node_flags_are_parsed() -> None:
    argv = ["--join", AT, "--nnodes", "2", "--node-rank", "1", "--dist-init-addr", "127.0.0.1:5", "--tp-size", "4"]
    flags, theirs = join_config.split_args(argv)
    assert flags.node == NodeArgs(count=2, rank=1, head="127.0.0.1:5") and theirs == ["--tp-size", "4"]
    assert join_config.split_args(["--join", AT, "--nnodes", "1"])[0].node is None


def test_settings_are_inherited_except_given_and_host_specific_flags() -> None:
    there = KevlarArgs(
        worker_groups=4, standby_groups=2, hang_timeout=5.0, shadow_memory=1.5, stop_grace=0.5, listen=AT,
        run_dir="/there", advertise="10.0.0.1", host_label="there", cluster_key_file="/there/key",
    )  # fmt: skip
    flags, _ = join_config.split_args(["--join", AT, "--hang-timeout", "9"])
    ours = flags.settings(msgspec.to_builtins(there))
    assert ours == KevlarArgs(worker_groups=1, standby_groups=0, hang_timeout=9.0, shadow_memory=1.5, stop_grace=0.5)
    standby, _ = join_config.split_args(["--join", AT, "--standby"])
    assert standby.settings({}).standby_groups == 1
    prompts, _ = join_config.split_args(["--join", AT, "--prefill"])
    assert prompts.settings({"prefill_groups": 0}).prefill_groups == 1
    assert flags.settings({"prefill_groups": 1}).prefill_groups == 0
    with pytest.raises(msgspec.ValidationError):
        flags.settings({"shadow_memory": "much"})


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        ([], "--join"),
        (["--join", "nowhere"], "argument --join: must be HOST:PORT, got 'nowhere'"),
        (["--join", "h:0"], "argument --join: must be HOST:PORT"),
        (["--join", "http://h:1"], "argument --join: must be HOST:PORT"),
        (["--join", "front..svc:1"], "argument --join: must be HOST:PORT"),
        (["--join", f"{AT},{AT}"], "argument --join: must be at most 16 frontends, without duplicates"),
        (["--join", AT, "--name=-x"], "argument --name: must be 1 to 64"),
        (["--join", AT, "--host-label", "a b"], "argument --host-label: must be 1 to 64"),
        (["--join", AT, "--nnodes", "0"], "argument --nnodes: must be at least 1, got 0"),
        (["--join", AT, "--node-rank", "1"], "argument --nnodes: --node-rank and --dist-init-addr require --nnodes"),
        (["--join", AT, "--nnodes", "2", "--node-rank", "1"], "argument --nnodes: 2 nodes need --node-rank and --dist"),
        (
            ["--join", AT, "--nnodes", "2", "--node-rank", "2", "--dist-init-addr", AT],
            "argument --node-rank: must be 0 to 1, got 2",
        ),
        (
            ["--join", AT, "--nnodes", "2", "--node-rank", "0", "--dist-init-addr", "here"],
            "argument --dist-init-addr: must be HOST:PORT, got 'here'",
        ),
        (
            ["--join", AT, "--nnodes", "2", "--node-rank", "0", "--dist-init-addr", "10.0.0.1:1000"],
            "argument --dist-init-addr: 10.0.0.1:1000 is not a loopback address, which needs a cluster key",
        ),
        (["--join", AT, "--stop-grace", "0"], "argument --stop-grace: must be a positive number"),
        (
            ["--join", "10.0.0.1:1000"],
            "argument --join: 10.0.0.1:1000 is not a loopback address, which needs a cluster key",
        ),
        (["--join", AT, "--cluster-key-file", "/none"], "argument --cluster-key-file: cannot read the cluster key"),
    ],
)
def test_bad_input_exits_2_and_is_named(argv, message, capsys, monkeypatch) -> None:
    monkeypatch.delenv("SGLANG_KEVLAR_CLUSTER_KEY", raising=False)
    with pytest.raises(SystemExit) as exit_:
        join_config.split_args(argv)
    assert exit_.value.code == 2 and message in capsys.readouterr().err


def test_help_works_without_required_flags(capsys) -> None:
    with pytest.raises(SystemExit) as exit_:
        join_config.split_args(["--help"])
    out = capsys.readouterr().out
    assert exit_.value.code == 0 and "--join" in out and "--standby" in out and "--worker-groups" not in out


def test_host_specific_flags_and_secrets_are_not_sent_to_groups() -> None:
    argv = [
        "--model-path",
        "m",
        "--port",
        "1",
        "--api-key=secret",
        "--lora-paths",
        "a=b",
        "c=d",
        "--host",
        "h",
        "--weight-cache-socket",
        "/tmp/s",
        "--tp",
        "2",
    ]
    assert for_groups(argv) == ["--model-path", "m", "--lora-paths", "a=b", "c=d", "--tp", "2"]


def test_remote_groups_do_not_need_the_config_file(tmp_path: Path) -> None:
    file = tmp_path / "flags.yaml"
    file.write_text("tp-size: 2\napi-key: secret\nenable-lora: true\nworker-urls: [a:1, b:1]\n")
    assert for_groups(["--config", str(file), "--dtype", "float32"]) == [
        "--tp-size=2", "--enable-lora", "--dtype", "float32"
    ]  # fmt: skip
