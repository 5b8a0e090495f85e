"""The report on SGLang's recommended commands follows the decision of the ranks, and the pages follow the report."""

from __future__ import annotations

import re
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest

from sglang_kevlar import recommended
from sglang_kevlar.kv.replication import support
from sglang_kevlar.upstream.releases import DEFAULT

ROOT = Path(__file__).parents[3]


def limits_section() -> str:
    page = (ROOT / "docs/reference/limits.md").read_text()
    return page.split("\n## Recommended launch commands\n")[1].split("\n## ")[0]


def test_the_limits_page_counts_the_recommended_commands():
    assert len(recommended.commands()) == 43 and recommended.counts()["refused"] <= 4
    assert "43" in re.findall(r"\d+", limits_section())


def details(model: str) -> list[str]:
    """Each command's facts, on one line."""
    _heading, *blocks = recommended.report(model).split("\n\n")
    return [block.replace("\n    ", " ").replace("\n  ", "; ") for block in blocks]


def test_deepseek_v4_pro_gets_one_replica_on_eight_gpus():
    outlook = "KV cache replication to its own host's memory, if its self-check passes; a lost GPU is an outage"
    found = details("DeepSeek-V4-Pro")
    assert found and all("; one replica of 8 x " in facts and outlook in facts for facts in found)


def test_without_a_model_a_table_has_a_row_for_each_command(capsys):
    assert recommended.main([]) == 0
    _heading, table, _legend, totals = capsys.readouterr().out.split("\n\n")
    header, *rows = (re.split(" {2,}", line) for line in table.splitlines())
    assert [row[:2] for row in rows] == [[command.model, command.mode] for command in recommended.commands()]
    columns = {name: Counter(cells) for name, *cells in zip(header, *rows, strict=True)}
    outcomes = [recommended.counts()[outcome] for outcome in recommended.OUTCOMES]
    found = recommended.gpu_counts()
    assert [columns["SUPPORT"][cell] for cell in ("tested", "untested", "refused")] == outcomes
    assert columns["REPLICAS"]["1"] == found.one_replica
    assert columns["KV REPLICATION"]["yes"] == found.end_to_end
    assert columns["KV REPLICATION"]["self-check"] == found.replicated - found.end_to_end
    assert columns["LOST GPU"]["outage"] == found.outage
    assert list(map(int, re.findall(r"\d+", totals))) == [len(rows), *outcomes, found.replicated, found.one_replica]


def test_every_report_fits_a_terminal():
    for model in ("", *{command.model for command in recommended.commands()}):
        assert max(map(len, recommended.report(model).splitlines())) <= 120, model


def test_the_table_of_the_limits_page_has_every_count():
    outcomes, found = recommended.counts(), recommended.gpu_counts()
    accepted = [command for command in recommended.commands() if recommended.judge(command)[0] != "refused"]
    lone = Counter(command.shrinks for command in accepted if command.has_one_replica)
    tested, untested, refused = (outcomes[outcome] for outcome in recommended.OUTCOMES)
    supported = [tested, untested, refused]
    replicated = [found.end_to_end, found.replicated - found.end_to_end, len(accepted) - found.replicated]
    after_a_lost_gpu = [len(accepted) - found.one_replica, lone["yes"], lone["on larger GPUs"], found.outage]
    counts = re.findall(r"\| (\d+) \|$", limits_section(), flags=re.MULTILINE)
    assert [int(count) for count in counts] == [*supported, *replicated, *after_a_lost_gpu]
    assert DEFAULT in limits_section()


def test_every_accepted_command_has_a_tested_architecture():
    accepted = [command for command in recommended.commands() if recommended.judge(command)[0] != "refused"]
    assert all(command.has_tested_architecture for command in accepted)
    assert str(len(accepted)) in re.findall(r"\d+", limits_section())


@pytest.mark.parametrize(
    ("model", "index", "outlook"),
    [
        ("Granite", 0, "two replicas of 1 x H200; KV cache replication; a lost GPU leaves one replica"),
        ("K2-Horizon", 0, "one replica of 8 x H200; KV cache replication to its own host's memory; restarts in a"),
        ("Hy4", 0, "two replicas of 4 x B300; KV cache replication, if its self-check passes;"),
        ("Muse", 1, "two replicas of 4 x B200; no KV cache replication (--enable-unified-memory is not supported)"),
        ("Kimi-K3.1", 1, "one replica of 8 x B300; no KV cache replication (KV is not reused with --dcp-size);"),
    ],
)
def test_report_says_what_a_command_gets_on_eight_gpus(model, index, outlook):
    assert outlook in details(model)[index]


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
    _heading, *blocks = capsys.readouterr().out.split("\n\n")
    assert len(blocks) == 2 and all(block.startswith("Qwen3.8-27B (") for block in blocks)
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
