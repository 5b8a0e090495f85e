"""A restart in a container with a small /dev/shm, of which each rank needs as much as NCCL does."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from kevlar_testing import warm
from kevlar_testing.e2e.images import about, png
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

PICTURES = 60


class SmallContainer(Server):
    def __init__(self, model: Path, folder: Path, shm_mib: int, *flags: str) -> None:
        #: no rank starts while this file exists
        self.start_blocker = folder / "no-start"
        env = {warm.BROKEN: "start_needs_shared_memory", "KEVLAR_TEST_PLANTED": str(self.start_blocker)}
        flags += ("--media-memory", "128", "--next-epoch", "off")
        super().__init__(model, folder / "log", *flags, groups=1, env=env, private_shm=True)
        self._shm_mib = shm_mib

    def limit_shared_memory(self) -> None:
        enter = ["nsenter", f"--target={self.process.pid}", "--mount"]
        subprocess.run([*enter, "mount", "-o", f"remount,size={self._shm_mib}m", "/dev/shm"], check=True)

    @property
    def shared_memory(self) -> Path:
        return Path(f"/proc/{self.process.pid}/root/dev/shm")


@pytest.fixture(
    scope="module",
    params=["128", "64", "128 --tp-size 2 --tokenizer-worker-num 2"],
    ids=["as --media-memory", "Docker's default", "two ranks and two frontends"],
)
def server(
    request: pytest.FixtureRequest, models: Path, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[SmallContainer]:
    if os.geteuid() != 0:
        pytest.skip("only root can give a server shared memory of its own")
    shm_mib, *flags = request.param.split()
    with SmallContainer(models / "vision-f32", tmp_path_factory.mktemp("shm"), int(shm_mib), *flags) as server:
        server.limit_shared_memory()
        yield server


def test_a_replica_restarts_and_serves_the_pictures_that_have_waited(server: SmallContainer) -> None:
    """The features of the pictures take 2.9 MiB each, and together more than --media-memory."""
    cases = [about(png(364, 364, seed), tokens=2) for seed in range(PICTURES)]
    expected = cases[0].run(server.url)
    epoch = server.group(0)["epoch"]
    server.start_blocker.touch()
    server.kill(0)
    streams = Streams(server, cases, silence=600)
    server.wait(lambda status: status["held"] >= 42, "pictures that take nearly all of --media-memory")
    server.start_blocker.unlink()
    status = server.wait(lambda s: s["groups"][0]["state"] == "ready" or s["groups"][0]["epoch"] > epoch + 1, "start")
    assert status["groups"][0]["epoch"] == epoch + 1, server.log_end()
    answers = streams.answers()
    assert [answer.status for answer in answers] == [200] * PICTURES
    assert answers[0].token_ids == expected.token_ids


def test_a_start_that_fails_for_shared_memory_names_it(server: SmallContainer) -> None:
    server.wait_ready()
    server.start_blocker.touch()
    epoch = server.group(0)["epoch"]
    server.kill(0)
    server.wait(lambda status: status["groups"][0]["epoch"] > epoch, "next start")
    filler = server.shared_memory / "filler"
    usage = os.statvfs(server.shared_memory)
    filler.write_bytes(bytes(usage.f_bavail * usage.f_frsize - (20 << 20)))
    server.start_blocker.unlink()
    status = server.wait(lambda s: "/dev/shm has only" in s["groups"][0]["cause"], "cause that names /dev/shm")
    assert status["full_disks"] == ["/dev/shm"]
    filler.unlink()
    server.wait_ready()
    assert "MiB free, which may be too little for a start" in server.log.read_text()
    assert server.status()["full_disks"] == []
