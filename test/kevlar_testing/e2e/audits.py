"""Commands and checks that the tests of audits share."""

from __future__ import annotations

import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import httpx
from safetensors.torch import load_file, save_file

from kevlar_testing.e2e.corruption import (
    audit,
)
from kevlar_testing.e2e.marks import check_each_api_has_the_mark
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.sglang_worker import SglangWorker
from kevlar_testing.ports import free_port
from sglang_kevlar.integrity.standing import FAILURES_TO_LEAVE


def ctl(server: Server, *arguments: str) -> subprocess.CompletedProcess:
    command = [sys.executable, "-m", "sglang_kevlar.ctl", *arguments, "--url", server.url]
    return subprocess.run(command, capture_output=True, text=True, timeout=300)


def flush(server: Server) -> None:
    assert httpx.post(f"{server.url}/flush_cache", params={"timeout": 30}, timeout=60).status_code == 200


def with_zero_matrix(model: Path, copy: Path, name: str) -> Path:
    shutil.copytree(model, copy)
    for file in copy.glob("*.safetensors"):
        weights = load_file(file)
        save_file({key: each * 0 if key.endswith(name) else each for key, each in weights.items()}, file)
    return copy


def check_each_api_has_the_mark_while_alone(router: Server, worker: int) -> None:
    others = [str(group["id"]) for group in router.status()["groups"] if group["id"] != worker]
    assert all(ctl(router, "drain", other).returncode == 0 for other in others)
    check_each_api_has_the_mark(router, "corruption")
    assert all(ctl(router, "undrain", other).returncode == 0 for other in others)


def one_of_three_workers_is_named(model: Path, matrix: str, dtype: str, tmp_path: Path, *modes: str) -> None:
    """The workers report the same path, as they would if one host's copy of the files were damaged."""
    link, damaged = tmp_path / "model", with_zero_matrix(model, tmp_path / "damaged", matrix)
    with ExitStack() as stack:
        workers = []
        for number, files in enumerate([model, damaged, model]):
            link.unlink(missing_ok=True)
            link.symlink_to(files)
            flags = ("--max-total-tokens", "2048")
            workers.append(SglangWorker(link, free_port(), tmp_path / f"worker{number}", *flags, dtype=dtype, usual=()))
            stack.callback(workers[-1].kill)
            workers[-1].wait_ready()
        for mode in modes:
            flags = ("--audit-workers", "--router-mode", mode)
            with Server(None, tmp_path / f"router-{mode}", *flags, behind=[each.url for each in workers]) as router:
                rows = audit(router)
                print(mode, rows)
                assert [row["result"] for row in rows] == ["healthy", "corrupt", "healthy"]
                [finding] = router.status()["integrity"]["findings"]
                assert (finding["group"], finding["state"]) == (1, "reported")
                assert {group["state"] for group in router.status()["groups"]} == {"ready"}
                check_each_api_has_the_mark_while_alone(router, 1)
                for _ in range(FAILURES_TO_LEAVE - 1):
                    audit(router)
                router.wait(lambda status: status["groups"][1]["drained_by"] == ["audit"], "it leaves service")
