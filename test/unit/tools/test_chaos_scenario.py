"""The built-in scenarios are valid, and errors in other scenarios name their location."""

from __future__ import annotations

import codecs
import subprocess
import sys
from pathlib import Path

import pytest

from sglang_kevlar.chaos.scenario import Kill, ScenarioError, load, parse, shipped

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).parent.with_name("programs")
GOOD = """
description: a test
duration: 10
load: {clients: 2}
faults:
  - {every: 2, do: kill, group: random, process: [rank, supervisor]}
"""


def test_a_scenario_is_read() -> None:
    scenario = parse(GOOD, "x.yaml")
    (kill,) = scenario.faults
    assert isinstance(kill, Kill) and kill.waits and kill.processes == ["rank", "supervisor"]
    assert scenario.checks.answers == "exact"


def test_a_directory_does_not_hide_the_built_in_scenario_of_its_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "demo").mkdir()
    monkeypatch.chdir(tmp_path)
    (kill,) = load("demo").faults
    assert isinstance(kill, Kill) and kill.allow_total_loss


def test_built_in_scenarios_are_valid_and_have_descriptions() -> None:
    descriptions = shipped()
    assert {"kills", "stops", "starved", "frames", "mixed"} <= descriptions.keys()
    assert all(descriptions.values())
    assert load("kills").description == descriptions["kills"]


@pytest.mark.parametrize(
    ("old", "new", "place"),
    [
        ("clients: 2", "clients: two", "load.clients"),
        ("clients: 2", "clients: -1", "load.clients"),
        ("clients: 2", "cleints: 2", "load"),
        ("clients: 2", "clients: 2, rate: 5", "load"),
        ("clients: 2", "rate: 0", "load"),
        ("clients: 2", "clients: 2, leave: 1.5", "load.leave"),
        ("clients: 2", "clients: 2, prompt_tokens: []", "load.prompt_tokens"),
        ("clients: 2", "clients: 2, output_tokens: [9, 3]", "load.output_tokens"),
        ("clients: 2", "clients: 2, temperature: 1", "checks.answers"),
        ("duration: 10", "duration: 0", "duration"),
        ("duration: 10", "duration: 10\nspeed: 2", "the whole file"),
        ("duration: 10", "", "the whole file"),
        ("do: kill", "do: burn", "faults[0]"),
        ("do: kill", "do: stop", "faults[0]"),  # the duration is missing
        ("do: kill, group: random", "do: kill, group: most", "faults[0].group"),
        ("do: kill, group: random", "do: kill, group: all", "faults[0].group"),
        ("do: kill", "do: kill, loops: 3", "faults[0]"),
        ("every: 2", "at: 1, every: 2", "faults[0].at"),
        ("every: 2", "wait_ready: true", "faults[0].at"),
        ("every: 2", "at: 10", "faults[0].at"),
        ("every: 2", "at: 1, jitter: 0.5", "faults[0].jitter"),
        ("every: 2", "every: 2, ready_for: -1", "faults[0].ready_for"),
        ("every: 2", "every: 2, wait_ready: false, ready_for: 1", "faults[0].ready_for"),
        ("every: 2", "every: .nan", "faults[0].every"),
        ("[rank, supervisor]", "[rank, launcher]", "faults[0].process"),
        ("[rank, supervisor]", "[]", "faults[0].process"),
        ("description: a test", "description: [a", "not YAML"),
    ],
)
def test_an_error_names_the_file_and_the_location(old: str, new: str, place: str) -> None:
    assert old in GOOD
    with pytest.raises(ScenarioError) as caught:
        parse(GOOD.replace(old, new), "dir/x.yaml")
    assert str(caught.value).startswith(f"dir/x.yaml: {place}"), caught.value
    assert "\n" not in str(caught.value)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be"])
def test_a_scenario_saved_on_windows_is_read(encoding: str, tmp_path: Path) -> None:
    file = tmp_path / "mine.yaml"
    text = GOOD.replace("a test", "für später").replace("\n", "\r\n")
    file.write_bytes((codecs.BOM_UTF16_BE if encoding == "utf-16-be" else b"") + text.encode(encoding))
    assert load(str(file)) == parse(GOOD.replace("a test", "für später"), "")


def test_a_legacy_encoding_is_rejected_with_advice(tmp_path: Path) -> None:
    file = tmp_path / "mine.yaml"
    file.write_bytes(GOOD.replace("a test", "für später").encode("latin-1"))
    with pytest.raises(ScenarioError, match="not text in UTF-8"):
        load(str(file))


def test_a_missing_or_unreadable_scenario_is_reported() -> None:
    with pytest.raises(ScenarioError, match="no such file"):
        load("no-such-scenario")
    with pytest.raises(ScenarioError, match="cannot be read"):
        load("/nowhere/x.yaml")


def command(*arguments: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "sglang_kevlar.chaos", *arguments], capture_output=True, text=True, timeout=60
    )


def test_validate_works_without_a_server(tmp_path) -> None:
    file = tmp_path / "mine.yaml"
    file.write_text(GOOD)
    assert command(str(file), "--validate").returncode == 0
    file.write_text(GOOD.replace("kill", "kilt"))
    refused = command(str(file), "--validate")
    assert refused.returncode == 2 and "mine.yaml: faults[0]" in refused.stderr
    assert "Traceback" not in refused.stderr
    assert "kills" in command("--list").stdout


def test_an_unreachable_server_is_reported_without_a_traceback(tmp_path) -> None:
    ended = command("kills", "--url", "http://127.0.0.1:9", "--out", str(tmp_path))
    assert ended.returncode == 2 and "is unreachable" in ended.stderr and "Traceback" not in ended.stderr


def test_chaos_imports_neither_torch_nor_sglang() -> None:
    command = [sys.executable, PROGRAMS / "print_imported_modules.py", "sglang_kevlar.chaos.__main__"]
    done = subprocess.run(command, capture_output=True, text=True, check=True, timeout=50)
    assert not {"torch", "sglang", "numpy"} & set(done.stdout.split())


def test_a_description_is_optional_and_a_number_may_be_quoted() -> None:
    scenario = parse(GOOD.replace("description: a test", "").replace("duration: 10", 'duration: "300"'), "x.yaml")
    assert (scenario.description, scenario.duration) == ("", 300)


@pytest.mark.parametrize(
    ("right", "wrong", "valid"),
    [
        ("do: kill", "do: KILL", "kill, stop, slow"),
        ("group: random", "group: any", "busiest, idle, random, all"),
        ("supervisor]", "scheduler]", "rank, detokenizer, supervisor, frontend"),
        ("duration: 10", "duration: 10\nchecks: {answers: same}", "exact, whole, any"),
    ],
)
def test_an_unknown_value_is_rejected_with_the_valid_ones(right: str, wrong: str, valid: str) -> None:
    with pytest.raises(ScenarioError, match=f"; valid values are {valid}"):
        parse(GOOD.replace(right, wrong), "x.yaml")
