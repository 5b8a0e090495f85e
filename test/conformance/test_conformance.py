"""The complete conformance run against our server, sibling pods, and relay mode: every feature resumes.

./scripts/test test/conformance/test_conformance.py -m slow        (about 5 minutes on two idle cores)

The same by hand, and against other systems: see test/README.md.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from kevlar_testing.conformance.verdict import Verdict

HERE = Path(__file__).resolve().parent


@pytest.mark.slow
@pytest.mark.timeout(5400)
@pytest.mark.parametrize(
    ("system", "also_good"),
    [("sglang-kevlar", ()), ("pods", ()), ("relay", (Verdict.APPROXIMATE,))],
    ids=["server", "pods", "relay"],
)
def test_every_feature_resumes(models: Path, tmp_path: Path, system: str, also_good: tuple[Verdict, ...]) -> None:
    command = [sys.executable, str(HERE / "systems.py"), "--run", system]
    subprocess.run([*command, "--models", str(models), "--out", str(tmp_path)], check=True)
    results = json.loads((tmp_path / f"{system}.json").read_text())
    good = (Verdict.EXACT, Verdict.KEPT, *also_good)
    assert [result for result in results if result["verdict"] not in good] == []
    assert len(results) > 40


@pytest.mark.slow
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", ["sibling", "sibling-no-key", "sibling-images"])
def test_every_feature_resumes_on_a_sibling(models: Path, tmp_path: Path, name: str) -> None:
    command = [sys.executable, str(HERE / "families.py"), "--siblings", "--run", name]
    subprocess.run([*command, "--models", str(models), "--out", str(tmp_path)], check=True)
    results = json.loads((tmp_path / f"{name}.json").read_text())
    inexact = [(result["feature"], result["verdict"]) for result in results if result["verdict"] != Verdict.EXACT]
    assert inexact == [("sampled without a seed", Verdict.KEPT)]
    failovers = json.loads((tmp_path / name / "failovers.json").read_text())
    assert sum(sum(record.get("borrowed", {}).values()) for record in failovers) >= len(results) > 40


#: Relay mode resumes these only by a plain replay, so it may end them with an error.
NEED_REPEATABLE_OUTPUT = {
    ("/generate", "regex"),
    ("/generate", "JSON schema"),
    ("/generate", "EBNF"),
    ("/v1/chat/completions", "reasoning, parsed from text"),
    ("/v1/chat/completions", "tool call, parsed from text"),
}


@pytest.mark.slow
@pytest.mark.timeout(5400)
@pytest.mark.parametrize("system", ["sglang-kevlar", "launch_router", "relay"])
def test_responses_stay_valid_if_the_engine_does_not_repeat_itself(models: Path, tmp_path: Path, system: str) -> None:
    command = [sys.executable, str(HERE / "non_repeatable.py"), "--run", system]
    subprocess.run([*command, "--models", str(models), "--out", str(tmp_path)], check=True)
    results = json.loads((tmp_path / f"{system}.json").read_text())
    failed = {(one["endpoint"], one["feature"], one["verdict"]) for one in results if one["verdict"] != Verdict.KEPT}
    assert failed <= {(*request, Verdict.REFUSED) for request in NEED_REPEATABLE_OUTPUT if system == "relay"}
    assert len(results) > 40
