"""The dumps that a frontend writes into --crash-dump-folder when a worker group crashes."""

from __future__ import annotations

import asyncio
import errno
import io
import os
import pickle
import threading
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.fakes.tokenizer_manager import Client, manager_of, run, until
from sglang_kevlar.core.group_messages import LossKind
from sglang_kevlar.core.hang_report import HangReport
from sglang_kevlar.core.membership import GroupLost, HangReported
from sglang_kevlar.server import crash_dumps
from sglang_kevlar.server.crash_dumps import MAX_DUMPS, SLICE_BYTES, SLICE_REQUESTS
from sglang_kevlar.upstream.adapter import dumps_api

API_KEY = "key-of-the-operator"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    return tmp_path / "dumps"


@pytest.fixture
def manager(models: Path, tmp_path: Path, folder: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    monkeypatch.setenv("SGLANG_PYSPY_DUMP_BEFORE_CRASH", "0")
    monkeypatch.setenv("SGLANG_CUDA_COREDUMP_BEFORE_CRASH", "0")
    manager = manager_of(models / "llama-f32", tmp_path, with_features=False, api_key=API_KEY)
    manager.crash_dump_folder = str(folder)  # as /configure_logging does; the flag would change the environment
    return manager


def lose(manager: Any, epoch: int = 1, kind: LossKind = "exit") -> None:
    manager._on_membership(GroupLost(0, epoch, "for a test", kind, 0.0))
    assert manager.crash_dumps in manager.failover.hooks
    manager.crash_dumps.on_group_lost(0, epoch)


async def crash(manager: Any, epoch: int = 1, kind: LossKind = "exit") -> None:
    lose(manager, epoch, kind)
    if kind == "hang":
        manager._on_membership(HangReported(0, epoch, HangReport(epoch, "summary", "the stacks")))
    await manager.crash_dumps.finish(None)


async def start(manager: Any, rid: str, finished_copies: int = 0, **fields: Any) -> Client:
    """Start a request, which is held. SGLang also records it as finished, so many times."""
    client = Client(manager, text="a prompt", rid=rid, **fields)
    await until(lambda: rid in manager.failover.dispatcher.in_flight)
    for _ in range(finished_copies):
        manager.record_request_for_crash_dump(manager.rid_to_state[rid], {"text": "an output"})
    return client


def dumps(folder: Path) -> list[Path]:
    return sorted(path for path in folder.rglob("*") if path.is_file())


def epochs(folder: Path) -> list[int]:
    return sorted(int(path.stem.rpartition("-g0e")[2]) for path in dumps(folder))


def test_a_dump_equals_sglangs_own_and_does_not_suppress_it(manager: Any, folder: Path) -> None:
    async def test() -> None:
        client = await start(manager, "one", finished_copies=2 * SLICE_REQUESTS + 1)
        state = manager.rid_to_state["one"]
        state.append_text("so far")
        await crash(manager)
        assert not state.finished and not state.time_stats.finished_time, "the request resumes"
        (ours,) = dumps(folder)
        manager.dump_requests_before_crash()
        (theirs,) = set(dumps(folder)) - {ours}
        assert ours.parent == theirs.parent and ours.match("crash_dump_????-??-??_??-??-??*.pkl")
        written, expected = pickle.loads(ours.read_bytes()), pickle.loads(theirs.read_bytes())
        records, expected_records = written.pop("requests"), expected.pop("requests")
        assert written == expected
        assert records[:-1] == expected_records[:-1] and len(records) == 2 * SLICE_REQUESTS + 2
        assert records[-1][:3] == expected_records[-1][:3] and records[-1][1] == {"text": "so far"}
        assert API_KEY.encode() not in ours.read_bytes()
        await client.leave()

    run(manager, test)


def test_the_dump_of_a_hang_has_its_report_and_is_written_without_one_too(
    manager: Any, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test() -> None:
        client = await start(manager, "one")
        await crash(manager, 1, "hang")
        monkeypatch.setattr(crash_dumps, "HANG_REPORT_WITHIN_S", 0.0)
        lose(manager, 2, "hang")
        await manager.crash_dumps.finish(None)
        dumps = [pickle.loads(path.read_bytes()) for path in sorted(folder.glob("*/*.pkl"))]
        assert [(dump["hang_report"], len(dump["requests"])) for dump in dumps] == [("the stacks", 1), (None, 1)]
        await client.leave()

    run(manager, test)


def test_only_a_crash_or_a_hang_with_requests_and_a_folder_writes_a_dump(manager: Any, folder: Path) -> None:
    async def test() -> None:
        await crash(manager, 0)
        client = await start(manager, "one")
        kinds: list[LossKind] = ["exit", "report", "hang", "stopped", "operator", "left", "network", "unfit", "errors"]
        for epoch, kind in enumerate(kinds, 1):
            await crash(manager, epoch, kind)
        manager.crash_dump_folder = None
        await crash(manager, 20)
        assert epochs(folder) == [1, 2, 3, 4]
        await client.leave()

    run(manager, test)


def test_a_crash_loop_keeps_its_first_and_latest_dumps_and_all_other_files(manager: Any, folder: Path) -> None:
    async def test() -> None:
        client = await start(manager, "one")
        await crash(manager, 1)
        (first,) = dumps(folder)
        names = ["crash_dump_2020-01-01_00-00-00.pkl", first.name.replace("-f0-", "-f1-"), f"{first.name}.copy"]
        others = [first.with_name(name) for name in names]
        for other in others:
            other.touch()
        for epoch in range(2, 13):
            await crash(manager, epoch)
        for other in others:
            other.unlink()
        assert epochs(folder) == [1, 9, 10, 11, 12] and len(dumps(folder)) == MAX_DUMPS
        await client.leave()

    run(manager, test)


def test_of_the_crashes_during_a_dump_only_the_latest_is_written(manager: Any, folder: Path) -> None:
    async def test() -> None:
        client = await start(manager, "one")
        for epoch in range(1, 4):
            lose(manager, epoch)
        await crash(manager, 4)
        assert epochs(folder) == [1, 4]
        await client.leave()

    run(manager, test)


@pytest.mark.parametrize(("salt_bytes", "most"), [(1, SLICE_REQUESTS), (SLICE_BYTES, 1)])
def test_a_loop_iteration_pickles_few_requests(
    manager: Any, monkeypatch: pytest.MonkeyPatch, salt_bytes: int, most: int
) -> None:
    per_iteration = [0]

    def count(record: Any) -> Any:
        per_iteration[-1] += 1
        return record

    async def test() -> None:
        client = await start(manager, "one", finished_copies=49, cache_salt="s" * salt_bytes)
        monkeypatch.setattr(dumps_api, "settings", lambda _: {})
        monkeypatch.setattr(dumps_api, "redacted", count)
        lose(manager)
        assert per_iteration == [0], "the failover goes first"
        while sum(per_iteration) < 50:
            await asyncio.sleep(0)
            per_iteration.append(0)
        assert max(per_iteration) == most
        await manager.crash_dumps.finish(None)
        await client.leave()

    run(manager, test)


def test_what_cannot_be_pickled_is_left_out(manager: Any, folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async def test() -> None:
        clients = [await start(manager, rid) for rid in ("bad", "good")]
        manager.rid_to_state["bad"].obj.text = threading.Lock()
        monkeypatch.setattr(dumps_api, "settings", lambda _: {"server_args": threading.Lock()})
        await crash(manager)
        dump = pickle.loads(dumps(folder)[0].read_bytes())
        assert dump["server_args"] is None and [record[0].rid for record in dump["requests"]] == ["good"]
        for client in clients:
            await client.leave()

    run(manager, test)


class FullFile(io.FileIO):
    def write(self, data: Any) -> int:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.parametrize("problem", ["No space left", "Not a directory"])
def test_an_unusable_folder_logs_a_warning_and_leaves_no_file(
    manager: Any, folder: Path, caplog: pytest.LogCaptureFixture, problem: str
) -> None:
    create = crash_dumps._create

    def create_on_full_disk(path: Path) -> FullFile:
        create(path).close()
        return FullFile(path, "wb")

    async def test() -> None:
        client = await start(manager, "one")
        with pytest.MonkeyPatch.context() as patch:
            if problem == "No space left":
                patch.setattr(crash_dumps, "_create", create_on_full_disk)
            else:
                patch.setattr(manager, "crash_dump_folder", os.devnull)
            await crash(manager, 1)
        (warning,) = [record for record in caplog.records if record.name == crash_dumps.__name__]
        assert warning.levelname == "WARNING" and problem in warning.message and not dumps(folder)
        await crash(manager, 2)
        assert epochs(folder) == [2]
        await client.leave()

    run(manager, test)


def test_a_shutdown_gives_up_a_dump_that_takes_too_long(
    manager: Any, folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def test() -> None:
        client = await start(manager, "one")
        monkeypatch.setattr(crash_dumps, "_pickled_dump", lambda *_: iter(bytes, None))  # it never ends
        lose(manager)
        await until(lambda: dumps(folder))
        await manager.crash_dumps.finish(0)
        await until(lambda: not dumps(folder))
        await client.leave()

    run(manager, test)
