"""The record that a real supervisor assembles at the end of an epoch, with fake members as real processes."""

from __future__ import annotations

import signal
from collections.abc import Iterator

import pytest

from kevlar_testing.fakes import failing_members
from kevlar_testing.fakes.supervised_group import Group
from kevlar_testing.waiting import eventually
from sglang_kevlar.core.evidence import BlameVerdict, Diagnosis, FailureFacts
from sglang_kevlar.core.feature_switches import Switch
from sglang_kevlar.runtime.switch_files import SwitchFiles

pytestmark = pytest.mark.gate

ECC_ERROR = "CUDA error: uncorrectable ECC error encountered"


@pytest.fixture
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Group]:
    group = Group(tmp_path_factory.mktemp("g"), warm=True)
    group.behave("rank0", failing_members.write_heartbeat)
    yield group
    group.end()


def fail_once(group: Group, behavior, *arguments: str) -> tuple[FailureFacts, str, bool]:
    """Returns the record, the cause for operators, and whether the next epoch reports a crash of its own."""
    group.behave("rank0.serve", behavior, *arguments)
    group.start()
    group.ready()
    (group.run_dir / "fail 1").touch()
    report = group.ready(after=1)
    return SwitchFiles(group.paths, 0).read_facts(1), report.cause, report.init_info["had_crashed"]


def test_an_exception_is_recorded_with_its_place_and_its_batch(group: Group) -> None:
    # A client's text in the message decides nothing.
    facts, _, had_crashed = fail_once(group, failing_members.raise_when_told, "KeyError", f"--allow-chaos {ECC_ERROR}")
    assert facts.signature.startswith(f"KeyError in {failing_members.__name__}:")
    assert (facts.batch, facts.exit_status, facts.probation_s) == (failing_members.BATCH, 1, 0.0)
    assert facts.diagnosis is None and not facts.is_injected and had_crashed


def test_an_injected_exception_is_no_crash_of_the_group(group: Group) -> None:
    facts, _, had_crashed = fail_once(group, failing_members.raise_when_told, "InjectedError", "on command")
    assert facts.is_injected and not had_crashed


def test_the_last_words_of_a_library_that_aborts_blame_the_device(group: Group) -> None:
    facts, cause, _ = fail_once(group, failing_members.abort_when_told, f"terminate called after {ECC_ERROR}")
    assert (facts.exit_status, facts.diagnosis) == (-signal.SIGABRT, Diagnosis(BlameVerdict.DEVICE))
    assert cause.startswith("a GPU has failed: rank0")


def test_a_hang_is_recorded_as_no_crash(group: Group) -> None:
    group.start()
    group.kill_group(group.ready().epoch, kind="hang")
    group.ready(after=1)
    facts = SwitchFiles(group.paths, 0).read_facts(1)
    assert (facts.signature, facts.batch) == ("", failing_members.BATCH)


@pytest.mark.parametrize(
    ("kind", "text", "is_check_blamed"),
    [
        ("RuntimeError", ECC_ERROR, False),
        ("OutdatedLaunchError", "the weights are gone", False),
        ("KeyError", "x", True),
    ],
)
def test_a_failed_start_is_judged_by_its_exception(group: Group, kind: str, text: str, is_check_blamed: bool) -> None:
    files = SwitchFiles(group.paths, 0)
    files.write("kv-audit", Switch("checking", epoch=1))
    group.behave("rank0", failing_members.fail_to_start_with, kind, text)
    group.start()
    group.report(lambda report: report.phase == "down")
    down = eventually(lambda: next((each for each in group.messages() if each["status"] == "down"), None))
    assert down["needs_new_launch"] == (kind == "OutdatedLaunchError")
    assert files.read()["kv-audit"].is_off == is_check_blamed
