"""The chart's script that keeps compilers off the shared claim. The tests end its intervals themselves."""

from __future__ import annotations

import os
import signal
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kevlar_testing.paths import REPOSITORY

pytestmark = pytest.mark.gate

SCRIPT = REPOSITORY / "docker/helm/sglang-kevlar/files/kernel-cache.sh"
#: reports that an interval has begun, and waits for the test
SLEEP = 'exec 3<>"$PIPE"; sleep() { echo sleeping; read -r _ <&3; }\n'


class Pod:
    def __init__(self, folder: Path, node: str, shared: Path) -> None:
        self.kernels, self._pipe = folder / "kernels", folder / "pipe"
        self.kernels.mkdir(parents=True)
        os.mkfifo(self._pipe)
        names = {"SGLANG_CACHE_DIR": self.kernels, "NODE_NAME": node, "POD_NAME": folder.name, "PIPE": self._pipe}
        command = ["sh", "-c", SLEEP + SCRIPT.read_text(), "script", shared, shared / "snapshots", "echo", "serving"]
        self.process = subprocess.Popen(
            command, env=os.environ | names, stdout=subprocess.PIPE, text=True, start_new_session=True
        )
        assert {self.process.stdout.readline() for _ in range(2)} == {"serving\n", "sleeping\n"}

    def compile(self, *names: str) -> None:
        """Times are set, because those of files advance in ticks."""
        for age_s, stamp in enumerate((".polled", ".published"), 1):
            os.utime(self.kernels / stamp, (0, (self.kernels / stamp).stat().st_mtime - 10 * age_s))
        for name in names:
            (self.kernels / name).parent.mkdir(parents=True, exist_ok=True)
            (self.kernels / name).write_text(name)
            os.utime(self.kernels / name, (0, (self.kernels / ".polled").stat().st_mtime + 1))

    def end_interval(self) -> None:
        self._pipe.write_text("\n")
        assert self.process.stdout.readline() == "sleeping\n"

    def files(self) -> set[str]:
        return {str(path.relative_to(self.kernels)) for path in self.kernels.rglob("[!.]*") if path.is_file()}


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Callable[[str], Pod]]:
    pods: list[Pod] = []

    def start_on(node: str) -> Pod:
        pods.append(Pod(tmp_path / f"pod{len(pods)}", node, tmp_path / "claim"))
        return pods[-1]

    yield start_on
    for pod in pods:
        os.killpg(pod.process.pid, signal.SIGKILL)
        pod.process.communicate()


def test_finished_kernels_reach_later_pods_and_those_of_one_host_stay_on_it(start, tmp_path: Path) -> None:
    first = start("a")
    first.compile("triton/kernel", "p2p.json", ".cache/flashinfer/kernel")
    first.end_interval()
    assert start("a").files() == set(), "a compiler may still be writing"
    first.end_interval()
    assert [path.name for path in (tmp_path / "claim/snapshots").iterdir()] == ["a.tar"]
    assert start("a").files() == {"triton/kernel", "p2p.json", ".cache/flashinfer/kernel"}
    assert start("b").files() == {"triton/kernel"}


def test_a_pod_starts_without_kernels_from_a_snapshot_that_is_cut_short(start, tmp_path: Path) -> None:
    first = start("a")
    first.compile("jit/kernel", "triton/kernel")
    first.end_interval()
    first.end_interval()
    snapshot = tmp_path / "claim/snapshots/a.tar"
    os.truncate(snapshot, snapshot.read_bytes().rindex(b"triton/kernel") + 3)
    assert start("a").files() == set()


def test_without_a_snapshot_a_pod_copies_the_claims_folders(start, tmp_path: Path) -> None:
    (tmp_path / "claim/deep_gemm").mkdir(parents=True)
    (tmp_path / "claim/deep_gemm/kernel").touch()
    assert start("a").files() == {"deep_gemm/kernel"}
