"""Hang reports of a real supervisor, whose fake members hang in native code."""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from kevlar_testing.fakes import member_behaviors, supervisor_behaviors
from kevlar_testing.fakes.supervised_group import Group, pid_of
from kevlar_testing.native_hangs import hung, place_of_hang
from kevlar_testing.waiting import eventually
from sglang_kevlar.core.group_messages import GroupReportMessage, StalledMessage
from sglang_kevlar.core.hang_report import HangReport
from sglang_kevlar.runtime.processes.linux import read_stat

pytestmark = pytest.mark.gate


@pytest.fixture
def group(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Group]:
    group = Group(tmp_path_factory.mktemp("g"), warm=True)
    for name in ("rank0", "rank1", "detokenizer"):
        group.behave(f"{name}.serve", member_behaviors.compute_until_hang)
    yield group
    group.end()


def start(group: Group, answer_timeout_s: float = 0.2) -> GroupReportMessage:
    group.behave("supervisor", supervisor_behaviors.set_stack_timeouts, answer_timeout_s)
    group.start()
    return group.ready()


def report_stall(group: Group, epoch: int = 1) -> None:
    group.router.send_multipart([group.identity, msgspec.msgpack.encode(StalledMessage(0, epoch))])


def next_report(group: Group, after: HangReport | None = None) -> HangReport:
    return group.report(lambda report: report.hang_report not in (None, after)).hang_report


def read_log_until(group: Group, text: str) -> str:
    lines = []
    while not lines or text not in lines[-1]:
        lines.append(group.errors.readline().decode())
        assert lines[-1], "".join(lines)
    return "".join(lines)


def test_a_stall_is_reported_once_and_interrupts_no_system_call(group: Group) -> None:
    ready = start(group, answer_timeout_s=30)
    with hung(group.run_dir, pid_of(ready, "rank1")):
        report_stall(group, epoch=0)
        report_stall(group)
        assert place_of_hang() in next_report(group).text
        report_stall(group)
        group.report(lambda _: True)
    group.kill_group(1, planned=True)
    log = read_log_until(group, "epoch 1 ended: fenced by the test")
    assert log.count("hang report: epoch") == log.count("hang report: epoch 1 has stalled") == 1


def test_a_rank_that_holds_the_gil_gets_no_signal_at_a_stall_and_tells_its_line_afterwards(group: Group) -> None:
    ready = start(group)
    with hung(group.run_dir, pid := pid_of(ready, "rank1"), holds_gil=True):
        report_stall(group)
        assert f"rank1 (pid {pid}), runs no Python code:\n      (no stack)" in next_report(group).text
    read_log_until(group, "hang report: rank1 has answered after")
    assert place_of_hang() in group.errors.readline().decode()
    assert group.ready().members == ready.members


@pytest.mark.parametrize(("name", "site"), [("rank1", "rank"), ("detokenizer", "detokenizer")])
def test_a_verdict_gets_the_line_of_a_process_that_holds_the_gil(group: Group, name: str, site: Any) -> None:
    with hung(group.run_dir, pid_of(start(group), name), holds_gil=True):
        report_stall(group)
        at_stall = next_report(group)
        for _ in range(2):  # as two frontends do
            group.kill_group(1, kind="hang", site=site)
        assert f"runs no Python code:\n      {place_of_hang()}" in next_report(group, after=at_stall).text
        assert read_log_until(group, "epoch 1 ended: fenced by the test").count("hang report: epoch 1 hangs") == 1


def test_a_stopped_rank_is_named(group: Group) -> None:
    pid = pid_of(start(group), "rank0")
    os.kill(pid, signal.SIGSTOP)
    eventually(lambda: read_stat(pid).state == "T")
    report_stall(group)
    assert next_report(group).summary == "rank0 is stopped by a signal"
