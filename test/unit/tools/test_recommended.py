"""The report on SGLang's recommended commands follows the decision of the ranks, and the pages follow the report."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from sglang_kevlar import recommended
from sglang_kevlar.kv.replication import support

ROOT = Path(__file__).parents[3]


def test_the_limits_page_counts_the_recommended_commands():
    assert len(recommended.commands()) == 43 and recommended.counts()["refused"] <= 4
    assert "43 launch commands" in (ROOT / "docs/reference/limits.md").read_text()


def test_the_readme_example_of_a_lone_replica_follows_the_report():
    readme = (ROOT / "README.md").read_text()
    assert "**DeepSeek V4 Pro on one host** needs all eight GPUs, so it gets one replica" in readme
    *lines, _summary = recommended.report("DeepSeek-V4-Pro").splitlines()
    outlook = "one replica; KV cache replication to its own host's memory, if its self-check passes; a lost GPU is an"
    assert lines and all(f"Expected on 8 GPUs: {outlook} outage" in line for line in lines)


@pytest.mark.parametrize("page", ["docs/reference/limits.md"])
def test_pages_say_what_the_recommended_commands_get_on_gpus(page):
    found = recommended.gpu_counts()
    text = " ".join((ROOT / page).read_text().split())
    assert f"applies to {found.replicated} of the {len(recommended.commands())} " in text
    assert f"For {found.end_to_end} of these {found.replicated}, the kind of KV pool ran end to end" in text
    assert f"{found.one_replica} of those commands get one replica" in text
    assert f"for {found.outage} a lost GPU is an outage" in text


@pytest.mark.parametrize("page", ["docs/reference/limits.md"])
def test_pages_count_the_tested_architectures_and_name_the_stand_ins(page):
    count = sum(command.has_tested_architecture for command in recommended.commands())
    claim = f"For {count}, the architecture ran through a kill on a CPU, with stand-ins for the CUDA kernels"
    assert claim in " ".join((ROOT / page).read_text().split()) and claim in recommended.report()


def test_the_table_of_the_limits_page_is_current():
    found, text = recommended.gpu_counts(), (ROOT / "docs/reference/limits.md").read_text()
    accepted = [command for command in recommended.commands() if recommended.judge(command)[0] != "refused"]
    rows = {"end to end": found.end_to_end, "compressed KV": found.replicated - found.end_to_end}
    rows["Off"] = len(accepted) - found.replicated
    assert [name for name, count in rows.items() if f"{name} | {count} |" not in text] == []
    larger = sum(command.has_one_replica and command.shrinks == "on larger GPUs" for command in accepted)
    assert f"Another {larger} can shrink only on larger GPUs" in text


@pytest.mark.parametrize(
    ("model", "line", "outlook"),
    [
        ("Granite", 0, "two replicas; KV cache replication; a lost GPU leaves one replica; a replica takes 1 x H200"),
        ("K2-Horizon", 0, "one replica; KV cache replication to its own host's memory; restarts in a smaller layout"),
        ("Hy4", 0, "two replicas; KV cache replication, if its self-check passes;"),
        ("Muse", 1, "two replicas; no KV cache replication (--enable-unified-memory is not supported)"),
        ("Kimi-K3.1", 1, "one replica; no KV cache replication (KV is not reused with --dcp-size); a lost GPU is an"),
    ],
)
def test_report_says_what_a_command_gets_on_eight_gpus(model, line, outlook):
    assert f"Expected on 8 GPUs: {outlook}" in recommended.report(model).splitlines()[line]


def test_a_pool_that_the_ranks_no_longer_accept_leaves_the_counts(monkeypatch):
    assert recommended.gpu_counts("Hy4").replicated == 2
    monkeypatch.setattr(support, "POOLS", support.POOLS - {"DSATokenToKVPool"})
    assert recommended.gpu_counts("Hy4").replicated == 0
    assert recommended.commands("Hy4")[0].replication_obstacles() == ["KV in a DSATokenToKVPool is not supported"]


def test_the_report_imports_neither_sglang_nor_torch():
    command = [sys.executable, Path(__file__).parents[1] / "programs/recommended_without_engine.py"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.stdout == recommended.report(), done.stderr


def test_only_the_commands_of_step_5_are_refused_by_sglang():
    refused = [command for command in recommended.commands() if command.sglang_refusal]
    assert refused == recommended.commands("Step-5")
    assert {recommended.judge(command)[0] for command in refused} == {"refused"}


def test_recommended_commands_can_be_filtered_by_model(capsys):
    assert recommended.main(["Qwen/qwen3.8-27b"]) == 0
    *lines, total = capsys.readouterr().out.splitlines()
    assert lines and all(line.startswith("Qwen3.8-27B (") for line in lines)
    assert total.startswith(f"{len(lines)} commands: ")
    assert recommended.main(["no-such-model"]) == 1
    out, err = capsys.readouterr()
    assert out == "" and err.startswith("no-such-model: no recommended command") and "Qwen3.8-27B" in err


def test_a_recommended_command_is_judged_by_its_model_and_its_flags(monkeypatch):
    def judged(**flags):
        return recommended.judge(recommended.Command("m", False, "", flags))

    assert judged() == ("may start, never ran", "its architecture")
    monkeypatch.setitem(recommended.RAN, "m", "test/e2e/test_architectures.py")
    assert judged() == ("ran here with a tiny model", "test/e2e/test_architectures.py")
    assert judged(dcp_size=8) == ("may start, never ran", "--dcp-size")
    assert judged(speculative_algorithm="EAGLE")[1] == "its architecture with this draft algorithm"
    monkeypatch.setitem(recommended.TESTED_DRAFTS, "m", ("DSPARK",))
    assert judged(speculative_algorithm="DSPARK")[0] == "ran here with a tiny model"
    outcome, why = judged(dcp_size=8, grpc_port=5000)
    assert outcome == "refused" and why.startswith("--grpc-port 5000: ")
