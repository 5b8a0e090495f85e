"""A starting rank gets the correct weights, either from a rank in another process or from files."""

from __future__ import annotations

import logging
import os
import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing import warm
from sglang_cpu import torchvision_shim

torchvision_shim.install()

import torch  # noqa: E402
from sglang.srt.configs.load_config import LoadConfig, LoadFormat  # noqa: E402
from sglang.srt.model_executor import model_runner  # noqa: E402

from sglang_kevlar.config.plan import KevlarArgs, Paths  # noqa: E402
from sglang_kevlar.kv.replication.sockets import Network  # noqa: E402
from sglang_kevlar.weights.layout import difference  # noqa: E402
from sglang_kevlar.weights.rank import loader as at_start  # noqa: E402
from sglang_kevlar.weights.rank.memory import LoadedWeights, NotCopyableError, WeightMemory  # noqa: E402
from sglang_kevlar.weights.rank.sockets import listen  # noqa: E402
from sglang_kevlar.weights.rank.source import WeightSource  # noqa: E402

pytestmark = pytest.mark.gate

PLAN = SimpleNamespace(
    kevlar=KevlarArgs(worker_groups=3),
    launch_id="launch",
    configuration=None,
    shares_weights=False,
    keeps_on_device=False,
    reforms=False,
    is_reduced=False,
    spare_ranks=0,
    ranks=range(1),
)


class Model(torch.nn.Module):
    """Has a table that each model computes for itself, and that SGLang later replaces by a longer one."""

    def __init__(self, value: float = 0.0) -> None:
        super().__init__()
        self.big = torch.nn.Parameter(torch.full((4, 1 << 20), value), requires_grad=False)
        self.register_buffer("table", torch.arange(10.0), persistent=False)
        self.layers = 7


def serve(paths: Paths, group: int, how: str, value: float, ready: Any) -> None:
    model = Model(value)
    loaded = LoadedWeights(model)
    model.table = torch.arange(20.0)
    model.grown = torch.zeros(3)
    read, pieces = WeightMemory.read, 0

    def faulty(memory: WeightMemory, piece: Any) -> Any:
        nonlocal pieces
        pieces += 1
        if how == "dies" and pieces == 3:
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep({"slow": 0.3, "slower": 1.2}.get(how, 0.0))
        return read(memory, piece)

    WeightMemory.read = faulty  # type: ignore[method-assign]
    socket, endpoint = listen(Network(None), paths.channel(group, 1, "offer0"))
    WeightSource(loaded.memory, socket, endpoint, PLAN.launch_id).start()
    ready.send(True)
    time.sleep(60)


@pytest.fixture
def others(tmp_path: Path) -> Iterator[Any]:
    """Starts a rank of another group."""
    context, processes = warm.fork_server(), []

    def start(group: int, how: str = "", value: float = 1.0) -> None:
        ours, theirs = context.Pipe()
        process = context.Process(target=serve, args=(Paths(str(tmp_path)), group, how, value, theirs), daemon=True)
        process.start()
        processes.append(process)
        assert ours.poll(60)  # the first process waits for the imports

    yield start
    for process in processes:
        process.kill()
        process.join()


class Files:
    """Stands in for SGLang's function that loads a model. Weights from files have the value 5."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.reads, self.gone, self.cached = 0, False, 0
        monkeypatch.setattr(model_runner, "load_model_with_memory_saver", self.load)
        monkeypatch.setattr(at_start, "_why_not", lambda **_: None)

    def load(self, load_config: Any, is_draft_worker: bool) -> Any:
        if load_config.load_format == LoadFormat.DUMMY:
            return SimpleNamespace(model=Model())
        self.reads += 1
        if self.gone:
            raise RuntimeError("no such file")
        loader = SimpleNamespace(preloaded_weights_bytes=self.cached)
        return SimpleNamespace(model=Model(5.0), loader=loader)


@pytest.fixture
def files(monkeypatch: pytest.MonkeyPatch) -> Files:
    # Ranks patch this function temporarily. Two ranks that do so in one process do not restore it.
    monkeypatch.setattr(at_start.upstream, "initialize_dummy_weights", at_start.upstream.initialize_dummy_weights)
    return Files(monkeypatch)


def load(tmp_path: Path, disk_load_seconds: float | None = 60.0, files_first: bool = False) -> tuple[float, str]:
    """Load as rank 0 does. Returns the weights' value, and where they came from."""
    paths = Paths(str(tmp_path))
    if disk_load_seconds is not None:
        Path(paths.disk_load_seconds(0)).write_text(str(disk_load_seconds))
    load_model = model_runner.load_model_with_memory_saver
    start = at_start.StartWeights(PLAN, paths, 0, 0, files_first)  # type: ignore[arg-type]
    model = model_runner.load_model_with_memory_saver(load_config=LoadConfig(), is_draft_worker=False).model
    model_runner.load_model_with_memory_saver = load_model
    value = float(model.big.min())
    assert value == float(model.big.max())
    assert model.table.tolist() == list(range(10))
    return value, start.origin()


def test_a_partial_copy_from_a_crashed_donor_is_discarded(
    tmp_path: Path,
    others: Any,
    files: Files,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    others(0, "dies", value=3.0)
    others(2)
    assert load(tmp_path) == (1.0, "group 2") and files.reads == 0
    others(0, "dies", value=3.0)
    for file in tmp_path.glob("g2e*"):
        file.unlink()
    caplog.clear()
    with caplog.at_level(logging.WARNING):
        assert load(tmp_path) == (5.0, "files") and files.reads == 1
    (said,) = caplog.messages
    assert "worker group 0: the connection was lost" in said
    # The donor's socket file exists but has no listener, so the attempt fails immediately.
    monkeypatch.setattr(at_start, "_REPLY_TIMEOUT_S", 60.0)
    began = time.monotonic()
    assert load(tmp_path) == (5.0, "files") and time.monotonic() - began < 30


def test_a_transfer_slower_than_loading_from_files_is_abandoned(
    tmp_path: Path, others: Any, files: Files, caplog: pytest.LogCaptureFixture
) -> None:
    others(0, "slower")
    assert load(tmp_path, disk_load_seconds=4.0) == (5.0, "files")
    assert "worker group 0: it would take" in caplog.text


def test_fast_files_are_preferred_and_a_donor_is_used_if_they_are_missing(
    tmp_path: Path, others: Any, files: Files
) -> None:
    others(1)
    assert load(tmp_path, disk_load_seconds=1.0) == load(tmp_path, files_first=True) == (5.0, "files")
    files.gone = True
    assert load(tmp_path, disk_load_seconds=1.0) == load(tmp_path, files_first=True) == (1.0, "group 1")
    for file in tmp_path.glob("g1e*"):
        file.unlink()
    with pytest.raises(RuntimeError, match="no such file"):
        load(tmp_path)


def test_two_starting_ranks_both_get_weights_from_one_donor(tmp_path: Path, others: Any, files: Files) -> None:
    others(0, "slow")
    paths = Paths(str(tmp_path))
    Path(paths.disk_load_seconds(0)).write_text("60.0")
    starts = [at_start.StartWeights(PLAN, paths, 0, 0, False) for _ in range(2)]  # type: ignore[arg-type]

    def take(start: at_start.StartWeights) -> tuple[float, str]:
        model = start._take(load_config=LoadConfig(), is_draft_worker=False).model
        return float(model.big.min()), start.origin()

    # Threads, because a process that is forked from one with threads may hang for ever.
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(take, starts)) == [(1.0, "group 0")] * 2


def test_models_that_differ_in_more_than_weight_values_have_different_layouts() -> None:
    def layout(model: Model) -> Any:
        return LoadedWeights(model).memory().layout

    other = Model()
    other.layers = 8
    assert difference(layout(Model()), layout(other)) == ".layers is 7.0 there and 8.0 here"
    other = Model()
    other.table += 1
    assert str(difference(layout(Model()), layout(other))).startswith(".table is")
    other = Model()
    other.big.transposed = True
    assert str(difference(layout(Model()), layout(other))).startswith(".big.transposed is None")
    assert difference(layout(Model()), layout(Model(3.0))) is None


def test_weights_that_were_replaced_later_are_not_offered() -> None:
    model = Model()
    loaded = LoadedWeights(model)
    loaded.memory()
    model.big = torch.nn.Parameter(torch.zeros(3))
    with pytest.raises(NotCopyableError, match="replaced"):
        loaded.memory()


def test_unsupported_quantization_load_format_or_eplb_prevents_the_copy(monkeypatch: pytest.MonkeyPatch) -> None:
    off = SimpleNamespace(moe=SimpleNamespace(enable_eplb=False), is_startup_weight_load_overlap=False)
    monkeypatch.setattr(at_start, "get_exec", lambda: off)
    monkeypatch.setattr(at_start, "get_model", lambda: off)

    def reason(method: str | None, load_format: str = "auto", **config: Any) -> str | None:
        hf_config = SimpleNamespace(architectures=[], **({"quantization_config": config} if config else {}))
        model = SimpleNamespace(quantization=method, hf_config=hf_config)
        return at_start._why_not(model_config=model, load_config=LoadConfig(load_format=load_format))

    assert reason(None) is None and reason("fp8", quant_method="fp8", weight_block_size=[128, 128]) is None
    assert "fp8 may keep" in str(reason("fp8", quant_method="fp8"))
    assert "awq may keep" in str(reason("awq", quant_method="awq"))
    assert "unknown kind may keep" in str(reason(None, quant_method="new"))
    assert "load-format" in str(reason(None, "dummy"))
    off.moe.enable_eplb = True
    assert "eplb" in str(reason(None))


def test_the_origin_distinguishes_the_weight_cache_daemon_from_files(
    tmp_path: Path, files: Files, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(at_start, "_why_not", lambda **_: "another loader")
    assert load(tmp_path) == (5.0, "files")
    files.cached = 7
    assert load(tmp_path) == (5.0, "weight cache")
