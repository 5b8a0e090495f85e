"""Weight transfer between two rank processes: the copy is exact, or it fails with the cause."""

from __future__ import annotations

import os
import signal
import threading
import time
import weakref
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing import warm
from kevlar_testing.release_lines import needs_1_0_2
from sglang_cpu import torchvision_shim

torchvision_shim.install()

import torch  # noqa: E402
import zmq  # noqa: E402

from sglang_kevlar.config import keys  # noqa: E402
from sglang_kevlar.kv.replication.sockets import Network  # noqa: E402
from sglang_kevlar.weights.messages import ServeWeightsReq  # noqa: E402
from sglang_kevlar.weights.protocol import RankStatement, TakenMessage  # noqa: E402
from sglang_kevlar.weights.rank import source as source_module  # noqa: E402
from sglang_kevlar.weights.rank.memory import NotCopyableError, WeightMemory  # noqa: E402
from sglang_kevlar.weights.rank.sockets import TransferError, listen  # noqa: E402
from sglang_kevlar.weights.rank.source import WeightSource  # noqa: E402
from sglang_kevlar.weights.rank.target import WeightTarget  # noqa: E402
from sglang_kevlar.weights.rank.transfer import RankWeights  # noqa: E402

pytestmark = pytest.mark.gate


class Model(torch.nn.Module):
    """Has tied, transposed and packed tensors, a list of tensors, several dtypes, and a scale that is a float."""

    def __init__(self, seed: int, rows: int = 300, scale: float = 1.0) -> None:
        super().__init__()
        generator = torch.Generator().manual_seed(seed)
        self.embed = torch.nn.Embedding(rows, 64)
        self.head = torch.nn.Linear(64, rows, bias=False)
        self.head.weight = self.embed.weight
        with torch.no_grad():
            self.embed.weight.copy_(torch.rand(rows, 64, generator=generator))
        self.register_buffer("table", torch.rand(5, generator=generator).to(torch.bfloat16), persistent=False)
        self.packed = torch.nn.Parameter(
            torch.randint(0, 255, (3, 7), dtype=torch.uint8, generator=generator), requires_grad=False
        )
        self.w_kc = torch.rand(2, 9, 4, generator=generator).transpose(1, 2)
        self.parts = [torch.rand(11, generator=generator), None]
        self.big = torch.nn.Parameter(torch.rand(3, 1 << 20, generator=generator), requires_grad=False)
        self.scale_float = scale


def values(model: Model) -> list[torch.Tensor]:
    return [model.embed.weight, model.head.weight, model.table, model.packed, model.w_kc, model.parts[0], model.big]


def serve(endpoint: str, seed: int, how: str, key: keys.ClusterKey | None, pipe: Any) -> None:
    model = Model(seed, rows=301 if how == "layout" else 300, scale=2.0 if how == "number" else 1.0)
    memory = WeightMemory({"target": model})
    read, count = memory.read, 0

    def faulty(piece: Any) -> Any:
        nonlocal count
        count += 1
        if count == 2 and how == "die":
            os.kill(os.getpid(), signal.SIGKILL)
        if count == 2 and how == "hang":
            time.sleep(60)
        if count == 2 and how == "stop":
            threading.Thread(target=source.stop, args=("its weights are just being changed", True)).start()
        if count == 2 and how == "corrupt":
            original = read(piece).copy()
            source._say = corrupting  # type: ignore[method-assign]
            return original
        return read(piece)

    memory.read = faulty  # type: ignore[method-assign]
    socket, where = listen(Network(key), endpoint)
    source = WeightSource(lambda: memory, socket, where, "ticket")
    say = source._say

    def corrupting(message: Any, data: Any = None) -> None:
        if data is not None:
            damaged = bytearray(data)
            damaged[100 % len(damaged)] ^= 1
            data = memoryview(damaged)
            source._say = say  # type: ignore[method-assign]
        say(message, data)

    source.start()
    pipe.send(where)
    time.sleep(60)


@pytest.fixture
def start(tmp_path: Path) -> Iterator[Any]:
    """A function that starts a source process and returns its endpoint."""
    context = warm.fork_server()
    processes = []

    def begin(how: str = "", seed: int = 1, endpoint: str | None = None, key: keys.ClusterKey | None = None) -> str:
        ours, theirs = context.Pipe()
        where = endpoint or f"ipc://{tmp_path}/weights0"
        process = context.Process(target=serve, args=(where, seed, how, key, theirs), daemon=True)
        process.start()
        processes.append(process)
        assert ours.poll(60)  # the first process waits for the imports
        return str(ours.recv())

    yield begin
    for process in processes:
        process.kill()
        process.join()


def fetch(endpoint: str, model: Model, ticket: str = "ticket", key: Any = None, timeout: float = 20.0) -> int:
    network = Network(key)
    try:
        return WeightTarget(WeightMemory({"target": model}), network, endpoint, ticket, timeout).fetch()
    finally:
        network.close()


def same(one: Model, other: Model) -> bool:
    return all(torch.equal(a, b) for a, b in zip(values(one), values(other), strict=True))


def test_all_weights_are_copied_in_place(start: Any) -> None:
    model, wanted = Model(2), Model(1)
    before = [value.data_ptr() for value in values(model)]
    assert not same(model, wanted)
    # The tied tensor is sent once.
    assert fetch(start(), model) == sum(v.nbytes for v in values(wanted)) - wanted.head.weight.nbytes
    assert same(model, wanted) and [value.data_ptr() for value in values(model)] == before


def test_transfer_over_tcp_requires_the_cluster_key(start: Any) -> None:
    secret = keys.generate().encode()
    key = keys.ClusterKey(secret, zmq.curve_public(secret))
    endpoint, model = start(endpoint="127.0.0.1", key=key), Model(2)
    assert endpoint.startswith("tcp://127.0.0.1:")
    with pytest.raises(TransferError):
        fetch(endpoint, Model(2), timeout=1.5)
    fetch(endpoint, model, key=key)
    assert same(model, Model(1))


@pytest.mark.parametrize(
    ("how", "why", "busy"),
    [
        ("die", "crashed", False),
        ("corrupt", "digests differ", False),
        ("layout", "target.embed.weight is float32 \\[301, 64\\]", False),
        ("number", "target.scale_float is 2.0 there and 1.0 here", False),
        ("stop", "just being changed", True),
        ("hang", "said nothing", False),
    ],
)
def test_each_kind_of_failure_reports_its_own_cause(
    start: Any, monkeypatch: Any, how: str, why: str, busy: bool
) -> None:
    monkeypatch.setattr(source_module, "MESSAGE_TIMEOUT_S", 2.0)
    with pytest.raises(TransferError, match=why) as failed:
        fetch(start(how), Model(2))
    assert failed.value.busy is busy


def test_wrong_ticket_is_refused_without_ending_the_offer(start: Any) -> None:
    endpoint, model = start(), Model(2)
    with pytest.raises(TransferError, match="no such transfer"):
        fetch(endpoint, Model(2), ticket="other")
    fetch(endpoint, model)
    assert same(model, Model(1))


def test_missing_source_fails_without_waiting(tmp_path: Path) -> None:
    with pytest.raises(TransferError, match="connection was lost"):
        fetch(f"ipc://{tmp_path}/nobody", Model(2))


def test_stopped_source_releases_the_weights_at_once(tmp_path: Path) -> None:
    memory = WeightMemory({"target": Model(1)})
    held = weakref.ref(memory)
    source = WeightSource(lambda memory=memory: memory, *listen(Network(None), f"ipc://{tmp_path}/w"), "ticket")
    del memory
    source.start()
    source.stop("they change")
    assert held() is None


def test_uncopyable_tensor_is_refused_by_name() -> None:
    model = Model(1)
    model.other = torch.eye(3).to_sparse()
    with pytest.raises(NotCopyableError, match="target"):
        WeightMemory({"target": model})


def test_send_without_a_connection_does_not_block() -> None:
    target = WeightTarget(WeightMemory({"target": Model(2)}), Network(None), "", "ticket", 1.0)
    with zmq.Context() as context, context.socket(zmq.DEALER) as target._socket:  # never connected
        with pytest.raises(TransferError, match="no connection"):
            target._say(TakenMessage())


@pytest.mark.parametrize(("session", "released"), [(object(), set()), (None, {"weights"})])
def test_the_source_reports_busy_during_an_update_or_a_memory_release(session: Any, released: set[str]) -> None:
    """Otherwise the starting group would restart in a loop until the update ends or the memory is resumed."""
    updater = SimpleNamespace(_session=session, offload_tags=released)
    scheduler: Any = SimpleNamespace(weight_updater=updater, flush_cache=None)
    weights = RankWeights(scheduler, plan=None, paths=None, group=0, epoch=1, rank=0)  # type: ignore[arg-type]
    with pytest.raises(TransferError) as failed:
        weights._check_servable()
    assert failed.value.busy


def test_a_full_disk_does_not_crash_a_rank_that_is_asked_for_its_weights(tmp_path: Path) -> None:
    disk, paths = tmp_path / "full", SimpleNamespace(weights=lambda *at: f"{disk}/weights")
    plan: Any = SimpleNamespace(tp_size=1, pp_size=1)
    updater = SimpleNamespace(_session=object(), offload_tags=set())  # during an update, the rank reports busy
    scheduler: Any = SimpleNamespace(weight_updater=updater, flush_cache=None)
    weights = RankWeights(scheduler, plan, paths, group=0, epoch=1, rank=0)  # type: ignore[arg-type]
    weights.serve(ServeWeightsReq(ticket="first"))
    disk.mkdir()
    weights.serve(ServeWeightsReq(ticket="second"))
    answer = weights.poll()
    assert answer is not None and answer.ticket == "second" and answer.busy


@needs_1_0_2("no model has the hook")
def test_a_model_renews_its_caches_of_fetched_weights_before_the_flush(tmp_path: Path) -> None:
    calls: list[str] = []
    model: Any = torch.nn.Sequential(torch.nn.Identity())
    model[0]._refresh_after_direct_weight_update = lambda: calls.append("refresh")
    updater = SimpleNamespace(_select_runners=lambda _: [("target", SimpleNamespace(model=model))])
    scheduler: Any = SimpleNamespace(weight_updater=updater, flush_cache=lambda: calls.append("flush") or True)
    paths: Any = SimpleNamespace(weights=lambda *at: f"{tmp_path}/weights")
    weights = RankWeights(scheduler, None, paths, group=0, epoch=1, rank=0)  # type: ignore[arg-type]
    weights._fetching = SimpleNamespace(statement=RankStatement("ticket"), weights_id="")  # type: ignore[assignment]
    weights.poll()
    assert calls == ["refresh", "flush"]
