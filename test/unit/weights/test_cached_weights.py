"""Weights of a weight cache daemon: a rank exits with the daemon, and no process writes to them."""

from __future__ import annotations

import os
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing import warm
from kevlar_testing.release_lines import needs_1_0_2
from sglang_cpu import torchvision_shim
from sglang_kevlar.runtime.processes.linux import ProcessHandle

torchvision_shim.install()

from fastapi import HTTPException  # noqa: E402
from sglang.srt.managers import io_struct  # noqa: E402

from sglang_kevlar.config.plan import EXIT_WEIGHTS_GONE  # noqa: E402
from sglang_kevlar.weights import control_guards  # noqa: E402
from sglang_kevlar.weights.messages import FetchWeightsReq  # noqa: E402
from sglang_kevlar.weights.rank import cache_daemon  # noqa: E402
from sglang_kevlar.weights.rank import transfer as rank_module  # noqa: E402

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).parent.with_name("programs")
DAEMON = PROGRAMS / "fake_weight_cache_daemon.py"

RANK = PROGRAMS / "rank_with_cached_weights.py"


@contextmanager
def process(program: Path, *arguments: str) -> Iterator[Any]:
    """Start a program. Yields the process, its stdout and its stderr."""
    (output, stdout), (errors, stderr) = os.pipe(), os.pipe()
    with open(output) as said, open(errors) as wrong:
        started = warm.start_python(program, *arguments, stdout=stdout, stderr=stderr, imported=warm.Imported.ALL)
        os.close(stdout)
        os.close(stderr)
        try:
            yield started, said, wrong
        finally:
            started.kill()
            started.wait()


@contextmanager
def daemon_at(path: Path) -> Iterator[Any]:
    """A daemon that replies, and has no weights."""
    with process(DAEMON, str(path)) as (started, _, errors):
        while not path.exists():
            assert started.poll() is None, errors.read()
            time.sleep(0.05)
        yield started


def test_a_rank_exits_immediately_when_its_daemon_crashes(tmp_path: Path) -> None:
    with (
        daemon_at(tmp_path / "socket") as daemon,
        process(RANK, str(tmp_path / "socket"), str(daemon.pid)) as (rank, said, errors),
    ):
        assert said.readline() == "mapped\n"
        assert rank.poll() is None
        daemon.kill()
        # SGLang would check after up to five seconds, and would not notice a daemon that is a zombie.
        assert rank.wait(4) == EXIT_WEIGHTS_GONE
        assert f"daemon (pid {daemon.pid}) has exited" in errors.read()


def test_a_blocked_logger_does_not_prevent_the_exit(monkeypatch: pytest.MonkeyPatch) -> None:
    ended: list[int] = []
    held_up = threading.Event()
    monkeypatch.setattr(os, "_exit", ended.append)
    monkeypatch.setattr(cache_daemon.logger, "critical", lambda why: held_up.wait())
    with subprocess.Popen(["true"]) as gone:
        watched = ProcessHandle(gone.pid)
        cache_daemon._watch(watched, gone.pid)
        watched.close()
    held_up.set()
    assert ended == [EXIT_WEIGHTS_GONE]


def test_weights_of_a_daemon_that_cannot_be_watched_are_refused(tmp_path: Path) -> None:
    path = tmp_path / "socket"
    with pytest.raises(RuntimeError, match="no longer responds"):
        cache_daemon._exit_with(str(path), 7)
    with daemon_at(path) as daemon, pytest.raises(RuntimeError, match=f"process 7, and from here it is {daemon.pid}"):
        cache_daemon._exit_with(str(path), 7)  # as it would be in a PID namespace of its own


class Loader:
    """SGLang's loader, with or without a daemon."""

    def __init__(self, path: Path) -> None:
        self.socket_path = str(path)
        self.asked = 0

    def _fetch_from_cache(self, model_config: Any, device_config: Any) -> Any:
        self.asked += 1
        return {"entries": {}} if Path(self.socket_path).exists() else None


def test_a_rank_that_used_a_daemon_before_waits_for_the_daemon_to_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A restarted daemon removes its socket, loads the weights, and only then listens."""
    path, mapped_once = tmp_path / "socket", tmp_path / "mapped"
    monkeypatch.setattr(cache_daemon.kv_api, "daemon_lookup", lambda: (Loader, "_fetch_from_cache"))
    monkeypatch.setattr(Loader, "_fetch_from_cache", Loader._fetch_from_cache)  # restored after the test
    watchdogs: list[Any] = []
    monkeypatch.setattr(cache_daemon.kv_api, "replace_daemon_watchdog", watchdogs.append)
    monkeypatch.setattr(cache_daemon, "_exit_with", lambda path, daemon: None)
    monkeypatch.setattr(cache_daemon, "_LOG_INTERVAL_S", 600.0)  # a busy machine takes long to start the daemon
    cache_daemon.prepare(mapped_once)
    loader = Loader(path)
    device: Any = SimpleNamespace(gpu_id=0)
    assert loader._fetch_from_cache(None, device) is None  # no daemon so far: load from disk, as SGLang does
    (watch,) = watchdogs
    watch(loader, 7)
    assert mapped_once.exists()
    found: list[Any] = []
    waiting = threading.Thread(target=lambda: found.append(loader._fetch_from_cache(None, device)))
    waiting.start()
    waiting.join(0.5)
    assert waiting.is_alive() and loader.asked == 1
    with daemon_at(path):
        waiting.join(30)
    assert found == [{"entries": {}}]
    assert caplog.text.count("Waiting for the weight cache daemon") == 1


@needs_1_0_2("SGLang's watchdog is a method of its loader")
def test_a_rank_watches_the_daemon_that_it_has_looked_up(monkeypatch: pytest.MonkeyPatch) -> None:
    """SGLang's own watchdog looks only every five seconds."""
    from sglang.srt.weight_cache import legacy_ipc
    from sglang.srt.weight_cache.sources import local_daemon

    source_class, method = cache_daemon.kv_api.daemon_lookup()
    monkeypatch.setattr(source_class, method, lambda self, **_: None)
    for module in (legacy_ipc, local_daemon):
        monkeypatch.setattr(module, "start_daemon_liveness_watchdog", None)
    watched: list[tuple[str, int]] = []
    monkeypatch.setattr(cache_daemon, "_exit_with", lambda path, daemon: watched.append((path, daemon)))
    cache_daemon.kv_api.replace_daemon_watchdog(cache_daemon._end_with_daemon)
    getattr(source_class(SimpleNamespace(weight_cache_socket="socket")), method)()
    legacy_ipc.start_daemon_liveness_watchdog(7, fatal=True)
    local_daemon.start_daemon_liveness_watchdog(8, fatal=False)
    assert watched == [("socket", 7)]


WRITERS = [
    io_struct.UpdateWeightFromDiskReqInput(model_path="other"),
    io_struct.UpdateWeightsFromIPCReqInput(zmq_handles={}),
    io_struct.UpdateWeightsFromDistributedReqInput(names=[], dtypes=[], shapes=[]),
    io_struct.UpdateWeightsFromTensorReqInput(serialized_named_tensors=[]),
    io_struct.BeginWeightUpdateReqInput(),
    io_struct.EndWeightUpdateReqInput(),
    io_struct.CheckWeightsReqInput(action="reset_tensors"),
    io_struct.ReleaseMemoryOccupationReqInput(),
    io_struct.ResumeMemoryOccupationReqInput(tags=["weights"]),
]
READERS = [
    io_struct.CheckWeightsReqInput(action="checksum"),
    io_struct.ReleaseMemoryOccupationReqInput(tags=["kv_cache"]),
    io_struct.FlushCacheReqInput(),
    io_struct.PauseGenerationReqInput(),
]


@pytest.fixture
def mode(monkeypatch: pytest.MonkeyPatch) -> SimpleNamespace:
    model = SimpleNamespace(weight_cache_mode="client")
    for module in (control_guards, rank_module):
        monkeypatch.setattr(module, "get_model", lambda: model)
    memory = SimpleNamespace(enable_lmcache=False, enable_flexkv=False, enable_unified_cache_external_linker=False)
    monkeypatch.setattr(control_guards, "get_memory", lambda: memory)
    return model


@pytest.mark.parametrize("request_", WRITERS, ids=lambda request: type(request).__name__)
def test_requests_that_write_to_a_daemons_weights_are_refused(request_: Any, mode: SimpleNamespace) -> None:
    with pytest.raises(HTTPException, match="weight cache daemons") as refused:
        control_guards.refuse_writing(request_)
    assert refused.value.status_code == 400
    mode.weight_cache_mode = "off"
    control_guards.refuse_writing(request_)


@pytest.mark.parametrize("request_", READERS, ids=lambda request: type(request).__name__)
@pytest.mark.usefixtures("mode")
def test_requests_that_do_not_write_to_the_weights_are_allowed(request_: Any) -> None:
    control_guards.refuse_writing(request_)


@pytest.mark.parametrize("flag", ["enable_lmcache", "enable_flexkv", "enable_unified_cache_external_linker"])
def test_weight_updates_are_refused_if_an_external_cache_would_return_stale_kv(
    flag: str, mode: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    mode.weight_cache_mode = "off"
    monkeypatch.setattr(control_guards.get_memory(), flag, True)
    with pytest.raises(HTTPException, match=f"--{flag.replace('_', '-')} would give KV of the old"):
        control_guards.refuse_writing(WRITERS[0])
    control_guards.refuse_writing(READERS[0])


def test_a_weight_transfer_does_not_overwrite_a_daemons_weights(
    mode: SimpleNamespace, monkeypatch: pytest.MonkeyPatch
) -> None:
    plan: Any = SimpleNamespace(tp_size=1, pp_size=1, kevlar=SimpleNamespace(cluster_key_file=None))
    scheduler: Any = SimpleNamespace(weight_updater=None, flush_cache=lambda: True)
    paths: Any = None
    rank = rank_module.RankWeights(scheduler, plan, paths, group=0, epoch=1, rank=0)
    stated: list[Any] = []
    monkeypatch.setattr(rank, "_report", stated.append)
    rank.fetch(FetchWeightsReq(ticket="t", endpoints=["ipc:///nowhere"], timeout=1.0))
    assert "weight cache daemon" in stated[0].reason
    assert not stated[0].busy  # a retry would not help
