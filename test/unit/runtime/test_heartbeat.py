"""Heartbeat pages, with a writer in another process."""

from __future__ import annotations

import os
import resource
import signal
import subprocess
import sys
import time
from pathlib import Path

from kevlar_testing.fakes.supervised_group import first_free_file
from sglang_kevlar.core.heartbeat import Heartbeat, Phase
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatReader, HeartbeatWriter

PROGRAMS = Path(__file__).parent.with_name("programs")


def read(reader: HeartbeatReader) -> Heartbeat:
    beat = reader.read()
    assert beat is not None
    return beat


def test_missing_page_reads_as_no_heartbeat(tmp_path: Path) -> None:
    reader = HeartbeatReader(str(tmp_path / "page"))
    assert reader.read() is None
    writer = HeartbeatWriter(str(tmp_path / "page"))
    assert read(reader).phase is Phase.STARTING
    del writer
    assert read(reader).phase is Phase.STARTING
    assert HeartbeatReader(str(tmp_path / "page")).read() is None


def test_a_descriptor_that_was_reused_for_another_file_reads_as_no_heartbeat(tmp_path: Path) -> None:
    page, other = tmp_path / "page", tmp_path / "other"
    other.write_text("less than a page")
    writer = HeartbeatWriter(str(page))
    with other.open() as file:
        os.dup2(file.fileno(), int(page.readlink().name))
    assert HeartbeatReader(str(page)).read() is None
    del writer


def test_reader_sees_the_phase_tokens_and_times_of_each_write(tmp_path: Path) -> None:
    writer = HeartbeatWriter(str(tmp_path / "page"))
    reader = HeartbeatReader(str(tmp_path / "page"))
    before = time.monotonic_ns()
    writer.forward(512)
    beat = read(reader)
    assert (beat.phase, beat.tokens, beat.steps) == (Phase.FORWARD, 512, 1)
    assert before <= beat.phase_start_ns == beat.beat_ns <= time.monotonic_ns()
    writer.forward(3)
    assert (read(reader).tokens, read(reader).steps) == (3, 2)
    assert read(reader).phase_start_ns > beat.phase_start_ns
    writer.control()
    assert (read(reader).phase, read(reader).tokens) == (Phase.CONTROL, 0)
    writer.detokenize(7)
    assert (read(reader).phase, read(reader).tokens) == (Phase.DETOKENIZE, 7)
    writer.wait()
    assert (read(reader).phase, read(reader).tokens) == (Phase.WAITING, 0)


def test_idle_keeps_its_start_and_renews_its_beat(tmp_path: Path) -> None:
    writer = HeartbeatWriter(str(tmp_path / "page"))
    reader = HeartbeatReader(str(tmp_path / "page"))
    writer.idle()
    first = read(reader)
    time.sleep(0.01)
    writer.idle()
    second = read(reader)
    assert second.phase_start_ns == first.phase_start_ns and second.beat_ns > first.beat_ns
    assert second.steps == first.steps == 0
    assert second.since_ns == second.beat_ns


def test_the_page_is_in_memory_that_cannot_be_deleted(tmp_path: Path) -> None:
    """The page is neither on disk nor named in /dev/shm, where systemd deletes all files of a user who logs out."""
    path = tmp_path / "page"
    writer = HeartbeatWriter(str(path))
    assert path.stat().st_nlink == 0
    writer = HeartbeatWriter(str(path))  # replaces the first writer
    writer.forward(5)
    assert read(HeartbeatReader(str(path))).tokens == 5


def test_a_reader_out_of_descriptors_opens_the_page_later(tmp_path: Path) -> None:
    """The launcher reads the heartbeats of event loops, and must not exit when it runs out of descriptors."""
    page = str(tmp_path / "page")
    writer, reader = HeartbeatWriter(page), HeartbeatReader(page)
    limit = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (first_free_file(os.getpid()), limit[1]))
    try:
        assert reader.read() is None
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, limit)
    assert reader.read() is not None
    del writer


WRITER = PROGRAMS / "write_heartbeats.py"


def test_reader_never_sees_a_torn_write(tmp_path: Path) -> None:
    page = str(tmp_path / "page")
    process = subprocess.Popen([sys.executable, WRITER, page])
    try:
        reader = HeartbeatReader(page)
        while reader.read() is None:
            time.sleep(0.01)
        last = 0
        seen = set()
        until = time.monotonic() + 2
        while time.monotonic() < until:
            beat = read(reader)
            assert beat.tokens == beat.steps and beat.phase_start_ns == beat.beat_ns
            assert beat.steps >= last
            last = beat.steps
            seen.add(last)
        assert len(seen) > 5
        # Wherever the writer is stopped, also in the middle of a write, its previous heartbeat still counts.
        for _ in range(20):
            process.send_signal(signal.SIGSTOP)
            os.waitid(os.P_PID, process.pid, os.WSTOPPED)
            beat = read(reader)
            assert beat.tokens == beat.steps >= last
            assert read(reader) == beat
            process.send_signal(signal.SIGCONT)
            time.sleep(0.005)
    finally:
        process.kill()
        process.wait()
