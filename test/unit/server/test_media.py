"""The features of images that the frontend keeps until their request ends."""

from __future__ import annotations

import asyncio
import gc
import io
import os
import pickle
import resource
import wave
from array import array
from collections.abc import Iterator
from typing import Any
from unittest.mock import patch

import fastapi
import pytest
import torch
from sglang.srt.managers.mm_utils import ShmPointerMMData
from sglang.srt.managers.schedule_batch import Modality

from kevlar_testing.event_loops import run_with_io
from kevlar_testing.fakes.frontend_fakes import tokenized
from kevlar_testing.processes import memfds
from kevlar_testing.waiting import gone
from sglang_kevlar.cluster import wire
from sglang_kevlar.http_common.body_limit import again, body_length
from sglang_kevlar.runtime.processes import linux
from sglang_kevlar.server import media, media_queue, preprocessing, thread_pools
from sglang_kevlar.server.media import MediaMemory, for_attempt
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.upstream.media_features import open_features

# isort: split
from sglang.srt.managers.req_types import MultimodalDataItem, MultimodalProcessorOutput
from sglang.srt.multimodal.media_io import load_audio

MIB = 1 << 20


@pytest.fixture
def launch() -> Iterator[str]:
    launch = os.urandom(4).hex()
    yield launch
    gone(lambda: files(launch))  # the thread that made the files drops its last task a moment later


@pytest.fixture(autouse=True)
def hook_of_ranks(monkeypatch: pytest.MonkeyPatch) -> None:
    original = ShmPointerMMData.__setstate__
    monkeypatch.setattr(ShmPointerMMData, "__setstate__", lambda *arguments: open_features(original, *arguments))


def files(launch: str) -> list[str]:
    return sorted(name for name in memfds(os.getpid()) if launch in name)


def image(rows: int = 64, grid: tuple[int, int] = (8, 8), fill: float | None = None) -> MultimodalDataItem:
    """An image as the processor of Qwen2.5-VL gives it; 4,704 bytes a row."""
    feature = torch.rand(rows, 1176) if fill is None else torch.full((rows, 1176), fill)
    tokens = grid[0] * grid[1] // 4
    return MultimodalDataItem(
        modality=Modality.IMAGE,
        feature=feature,
        offsets=[(1, tokens)],
        model_specific_data={"image_grid_thw": torch.tensor([[1, *grid]])},
    )


def inputs(*items: MultimodalDataItem, **fields: Any) -> MultimodalProcessorOutput:
    return MultimodalProcessorOutput(mm_items=list(items), input_ids=[1] * 100, **fields)


def keep(memory: MediaMemory, *items: MultimodalDataItem, **fields: Any) -> MultimodalProcessorOutput:
    made = inputs(*items, **fields)
    run_with_io(memory.keep(made, None))
    return made


def received(message: Any) -> Any:
    """The message as a rank receives it."""
    there = pickle.loads(pickle.dumps(message))
    for item in there.mm_items:
        item.feature = item.feature.materialize()
    return there


def test_each_attempt_gets_the_same_features(launch: str) -> None:
    memory = MediaMemory(launch, MIB)
    original = image()
    features = original.feature
    kept = keep(memory, original)
    del original
    assert len(files(launch)) == 1 and memory.used == features.nbytes
    for _ in range(3):
        there = received(for_attempt(kept, by_value=False)).mm_items[0].feature
        assert torch.equal(there, features)
        there.zero_()
        del there
        assert len(files(launch)) == 1, "the rank has closed what it opened"
    message = for_attempt(kept, by_value=True)
    assert torch.equal(message.mm_items[0].feature, features)
    del kept, message
    assert files(launch) == [] and memory.used == 0


def test_attempts_that_a_killed_group_never_read_leave_no_files(launch: str) -> None:
    kept = keep(MediaMemory(launch, MIB), image())
    attempts = [for_attempt(kept, by_value=False) for _ in range(2)]
    assert len(files(launch)) == 1
    del kept
    assert files(launch) == [] and attempts


@pytest.mark.parametrize("other_host", [False, True])
def test_features_need_no_file_in_dev_shm(launch: str, other_host: bool) -> None:
    """A restart needs the space there, and at logout systemd deletes all files that the user has there."""
    item = image()
    features = item.feature
    kept = keep(MediaMemory(launch, MIB), item)
    message = for_attempt(kept, by_value=other_host)
    assert not [name for name in os.listdir("/dev/shm") if launch in name]
    assert isinstance(message.mm_items[0].feature, torch.Tensor if other_host else ShmPointerMMData)
    assert torch.equal((message if other_host else received(message)).mm_items[0].feature, features)


def test_a_rank_keeps_the_features_that_it_has_opened_when_the_request_ends(launch: str) -> None:
    item = image()
    features = item.feature
    kept = keep(MediaMemory(launch, MIB), item)
    first_rank = pickle.loads(pickle.dumps(for_attempt(kept, by_value=False)))
    second_rank = pickle.loads(pickle.dumps(first_rank))
    del kept, item
    for message in (first_rank, second_rank):
        assert torch.equal(message.mm_items[0].feature.materialize(), features)


def test_sglangs_own_pointers_still_open() -> None:
    features = torch.rand(3, 4)
    assert torch.equal(pickle.loads(pickle.dumps(ShmPointerMMData(features))).materialize(), features)


def test_copies_of_a_request_share_their_features(launch: str) -> None:
    memory = MediaMemory(launch, MIB)
    kept = keep(memory, image())
    copies = [inputs(*kept.mm_items) for _ in range(5)]
    size = memory.used
    del kept
    assert memory.used == size
    del copies
    assert memory.used == 0


def test_a_rank_never_gets_other_features_for_those_of_an_ended_request_or_a_killed_frontend(launch: str) -> None:
    memory = MediaMemory(launch, MIB)
    kept = keep(memory, image())
    message = for_attempt(kept, by_value=False)
    path, name = message.mm_items[0].feature.shm_name.split(":")
    assert path.startswith(f"/proc/{os.getpid()}/fd/")
    message.mm_items[0].feature.shm_name = f"{path}:{name}-of-another-request"  # its number has been used again
    there = pickle.loads(pickle.dumps(message))  # this must not raise, or the ranks' broadcast would hang
    with pytest.raises(RuntimeError, match="is another file"):
        there.mm_items[0].feature.materialize()


def _no_memory(*_: Any) -> None:
    raise OSError("Cannot allocate memory")


@pytest.mark.parametrize(
    ("owner", "name", "value"),
    [(linux, "has_memfds", lambda: False), (linux, "memory_file", _no_memory), (media, "_write", _no_memory)],
    ids=["sandbox", "no descriptor", "no memory"],
)
def test_features_are_sent_by_value_when_shared_memory_is_short(
    launch: str, monkeypatch: pytest.MonkeyPatch, owner: Any, name: str, value: Any
) -> None:
    monkeypatch.setattr(owner, name, value)
    memory = MediaMemory(launch, MIB)
    item = image()
    features = item.feature
    kept = keep(memory, item)
    assert memory.used == features.nbytes and files(launch) == []
    assert torch.equal(pickle.loads(pickle.dumps(for_attempt(kept, by_value=False))).mm_items[0].feature, features)


def test_features_leave_most_descriptors_to_connections(launch: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(resource, "getrlimit", lambda _: (8, 8))
    memory = MediaMemory(launch, MIB)
    kept = keep(memory, image(1), image(1), image(1))
    given = [type(item.feature) for item in for_attempt(kept, by_value=False).mm_items]
    assert given == [ShmPointerMMData, ShmPointerMMData, torch.Tensor]
    del kept
    kept = keep(memory, image(1))
    assert isinstance(for_attempt(kept, by_value=False).mm_items[0].feature, ShmPointerMMData)


def test_audio_is_resampled_to_16_khz() -> None:
    """On a CPU host, resampling needs the Python part of a CUDA build of torchaudio."""
    recording = io.BytesIO()
    with wave.open(recording, "wb") as file:
        file.setnchannels(2)
        file.setsampwidth(2)
        file.setframerate(44_100)
        file.writeframes(array("h", [1000] * 2 * 44_100).tobytes())
    read = load_audio(recording.getvalue())
    assert read.shape == (16_000,) and abs(read[8_000] - 1000 / 32768) < 1e-3


def test_batch_larger_than_the_media_budget_gets_400_without_retry_after(launch: str) -> None:
    memory = MediaMemory(launch, 100 * 1176 * 4)
    outcome = RequestOutcome()
    held = inputs(image(60))
    run_with_io(memory.keep(held, outcome))
    with pytest.raises(fastapi.HTTPException, match="take 1 MiB, but all requests together may have 1") as refused:
        run_with_io(memory.keep(inputs(image(41)), outcome))
    assert refused.value.status_code == 400 and refused.value.headers is None
    del held  # or the traceback in `refused` keeps its features


ROW = 1176 * 4


class Burst:
    """Requests whose preprocessing takes a second, and which then run until they are removed from ``running``."""

    def __init__(self, launch: str, rows: int, **limits: Any) -> None:
        self.running: dict[Any, Any] = {}
        self.preprocessed: list[Any] = []
        #: of the requests whose preprocessing takes longer
        self.seconds: dict[Any, float] = {}
        self.memory = MediaMemory(launch, rows * ROW, has_requests=lambda: bool(self.running), **limits)
        asyncio.get_running_loop().run_in_executor = in_this_thread  # type: ignore[method-assign, assignment]

    async def features(self, name: Any, rows: int, outcome: RequestOutcome | None, priority: int = 0) -> Any:
        async with self.memory.preprocessing(outcome, priority):
            self.preprocessed.append(name)
            await asyncio.sleep(self.seconds.get(name, 1))
        await self.memory.keep(made := inputs(image(rows)), outcome)
        return made

    def send(self, name: Any, rows: int, priority: int = 0, outcome: RequestOutcome | None = None) -> asyncio.Task:
        async def serve() -> None:
            self.running[name] = await self.features(name, rows, outcome or RequestOutcome(), priority)

        return asyncio.create_task(serve())

    async def end(self, *names: Any) -> None:
        for name in names:
            del self.running[name]
        await asyncio.sleep(10)


async def in_this_thread(_: Any, function: Any, *args: Any) -> Any:
    """Threads do not run in virtual time."""
    return function(*args)


async def test_the_media_memory_budget_is_enforced(launch: str) -> None:
    burst = Burst(launch, 100)
    for name, rows in enumerate((60, 30, 11)):
        burst.send(name, rows)
        await burst.end()
    assert burst.memory.used == 90 * ROW and len(burst.memory.queue) == 1
    await burst.end(1)
    assert burst.memory.used == 71 * ROW
    await burst.end(0, 2)
    with pytest.raises(fastapi.HTTPException, match="all requests together"):
        await burst.send("never fits", 101)


async def test_a_burst_of_pictures_waits_before_it_is_preprocessed_and_is_served_in_order(launch: str) -> None:
    burst = Burst(launch, 100)
    requests = [burst.send(name, 10) for name in range(32)]
    await burst.end()
    assert burst.preprocessed == sorted(burst.running) == [*range(10)]
    requests.append(burst.send("urgent", 10, priority=1))
    requests.pop(10).cancel()
    await burst.end()
    while burst.running:
        assert burst.memory.used <= 100 * ROW
        await burst.end(*burst.running)
    await asyncio.gather(*requests)
    assert burst.preprocessed[10:] == ["urgent", *range(11, 32)] and not burst.memory.queue


async def test_few_requests_are_preprocessed_at_once_however_small_the_last_ones_were(launch: str) -> None:
    burst = Burst(launch, 100)
    for _ in range(10):
        await burst.features("small", 1, None)
    requests = [burst.send("large", 60) for _ in range(40)]
    await burst.end()
    assert burst.preprocessed.count("large") == media.MAX_PREPROCESSING
    for request in requests:
        request.cancel()
    await burst.end("large")


async def test_requests_whose_preprocessing_never_ends_hold_up_others_only_for_a_while(launch: str) -> None:
    burst = Burst(launch, 100)
    burst.seconds = {"hangs": 3 * preprocessing.TIMEOUT_S, "long video": preprocessing.TIMEOUT_S - 1}
    for _ in range(10):
        await burst.features("small", 1, None)
    slow = burst.send("long video", 1)
    outcomes = [RequestOutcome() for _ in range(media.MAX_PREPROCESSING - 1)]
    stuck = [burst.send("hangs", 1, outcome=outcome) for outcome in outcomes]
    other = burst.send("other", 1)
    await asyncio.sleep(thread_pools.STUCK_AFTER_S - 1)
    assert not other.done()
    await asyncio.sleep(3)
    assert "other" in burst.running
    await slow
    errors = await asyncio.gather(*stuck, return_exceptions=True)
    assert {error.status_code for error in errors} == {outcome.failure.status for outcome in outcomes} == {504}
    await burst.end("other", "long video")


async def test_a_request_may_wait_for_memory_for_longer_than_preprocessing_may_take(launch: str) -> None:
    burst = Burst(launch, 100)
    await burst.send("runs", 60)
    waits = burst.send("waits", 60)
    await asyncio.sleep(5)
    assert "waits" in burst.preprocessed
    with patch.object(media_queue, "POLL_INTERVAL_S", 5.0):
        await asyncio.sleep(2 * preprocessing.TIMEOUT_S)
        await burst.end("runs")
    await waits
    await burst.end("waits")


async def test_a_request_gets_503_only_when_the_waiting_bodies_exceed_their_bound(launch: str) -> None:
    burst = Burst(launch, 100)
    burst.memory.queue.max_body_bytes = 3 * MIB
    await burst.send("runs", 100)
    batch, single, late = (RequestOutcome(body_bytes=MIB) for _ in range(3))
    waiting = [burst.send(name, 10, outcome=outcome) for name, outcome in enumerate((batch, batch, single))]
    with pytest.raises(fastapi.HTTPException, match="--media-memory") as refused:
        await burst.send("late", 10, outcome=late)
    assert refused.value.status_code == 503 and refused.value.headers == {"Retry-After": "5"}
    assert late.failure is not None and (late.failure.status, late.failure.retry_after) == (503, 5)
    waiting.pop().cancel()
    await burst.end()
    burst.send("again", 10, outcome=RequestOutcome(body_bytes=MIB))
    await burst.end("runs")
    await burst.end(0, 1, "again")


async def refusals(*requests: asyncio.Task) -> list[tuple[int, str]]:
    return [(each.status_code, each.detail) for each in await asyncio.gather(*requests, return_exceptions=True)]


async def test_pictures_that_wait_for_memory_count_for_the_limit_of_queued_requests(launch: str) -> None:
    burst = Burst(launch, 100, sheds=lambda priority, others: others >= 2)
    requests = [burst.send(name, 20) for name in range(9)]
    await burst.end()
    assert sorted(burst.running) == [0, 1, 2, 3, 4], "no request is refused while it only waits for the CPU"
    assert await refusals(*requests[7:]) == [(503, "The request queue is full.")] * 2
    burst.send("urgent", 20, priority=1)
    assert await refusals(requests[6]) == [(503, "The request is aborted by a higher priority request.")]
    await burst.end(*burst.running)
    await burst.end("urgent", 5)
    assert not burst.memory.queue and not burst.memory.used


async def test_the_wait_for_memory_counts_for_the_waiting_timeout(launch: str) -> None:
    burst, served = Burst(launch, 100, waiting_timeout_s=15), RequestOutcome()
    await burst.send("runs", 100)
    late = [burst.send(name, 10) for name in range(2)]
    await burst.end()
    burst.send("served", 10, outcome=served)
    assert await refusals(*late) == [(503, "Request waiting timeout reached.")] * 2
    await burst.end("runs")
    assert served.media_waited_s == pytest.approx(5, abs=0.1)
    await burst.end("served")


async def test_a_chunked_body_counts_with_its_length() -> None:
    request = fastapi.Request({"type": "http", "headers": []}, again(b"picture", None))  # type: ignore[arg-type]
    await request.body()
    assert body_length(request) == len(b"picture")


async def test_batches_that_hold_all_memory_do_not_wait_for_each_other_forever(launch: str) -> None:
    burst = Burst(launch, 100)

    async def batch() -> None:
        outcome = RequestOutcome()
        held = [await burst.features("prompt", 45, outcome) for _ in range(2)]
        assert burst.memory.used <= 200 * ROW
        held.clear()

    async with asyncio.timeout(100):
        await asyncio.gather(*(batch() for _ in range(8)))


async def test_memory_that_nothing_frees_at_most_doubles_before_requests_get_503(launch: str) -> None:
    burst, leaked = Burst(launch, 100), []
    with pytest.raises(fastapi.HTTPException, match="503"):
        async with asyncio.timeout(100):
            while True:
                leaked.append(await burst.features("leaks", 50, None))
    assert burst.memory.used == 200 * ROW
    leaked.clear()


def test_a_disconnect_leaves_no_features_behind(launch: str) -> None:
    memory = MediaMemory(launch, 64 * MIB)

    async def disconnect() -> None:  # a coroutine of its own, because a cancelled task holds on to its frames
        task = asyncio.create_task(memory.keep(inputs(image(5000)), None))
        await asyncio.sleep(0)
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task

    run_with_io(disconnect())
    memory._threads.shutdown()
    gc.collect()
    assert files(launch) == [] and memory.used == 0


def test_identities_distinguish_items_with_different_kv(launch: str) -> None:
    memory = MediaMemory(launch, 64 * MIB)

    def pads(item: MultimodalDataItem, **fields: Any) -> tuple[int, ...]:
        kept = keep(memory, item, **fields)
        return kept.mm_items[0].pad_values

    plain = pads(image(fill=0.5))
    assert plain == pads(image(fill=0.5))
    assert plain != pads(image(fill=0.25))
    assert plain != pads(image(fill=0.5, grid=(4, 16))), "the same bytes in another shape are another image"
    slow, fast = (torch.arange(100).expand(3, -1) * speed for speed in (1, 2))
    assert pads(image(fill=0.5), mrope_positions=slow) != pads(image(fill=0.5), mrope_positions=fast)
    assert pads(image(fill=0.5), mrope_positions=slow) == pads(image(fill=0.5), mrope_positions=slow + 7)


def test_a_group_on_another_host_gets_features_by_value(launch: str) -> None:
    item = image()
    features = item.feature
    kept = keep(MediaMemory(launch, MIB), item, mrope_positions=torch.arange(300).reshape(3, 100))
    there = for_attempt(kept, by_value=True)
    arrived = wire.decode_request(wire.encode(tokenized("r", [1] * 100, mm_inputs=there))).mm_inputs
    assert torch.equal(arrived.mm_items[0].feature, features)
    assert torch.equal(arrived.mm_items[0].image_grid_thw, torch.tensor([[1, 8, 8]]))
    assert torch.equal(arrived.mrope_positions, kept.mrope_positions)
    assert arrived.mm_items[0].pad_values == kept.mm_items[0].pad_values


def test_different_images_give_different_routing_tokens(launch: str) -> None:
    memory = MediaMemory(launch, MIB)
    one, other = (keep(memory, image(fill=fill)) for fill in (0.1, 0.2))
    tokens = array("q", [1] * 30)
    named = media.with_identities(tokens, one)
    assert named[0] == 1 and named[17:] == tokens[17:] and 1 not in named[1:17]
    assert named == media.with_identities(tokens, one) != media.with_identities(tokens, other)


def test_an_identity_given_by_the_client_is_preserved(launch: str) -> None:
    item = image()
    item.set_hash(42)
    pad = item.pad_value
    keep(MediaMemory(launch, MIB), item)
    assert (item.hash, item.pad_value) == (42, pad)


def test_cuda_ipc_feature_transport_is_refused(launch: str) -> None:
    with pytest.raises(fastapi.HTTPException, match="--mm-feature-transport cuda_ipc"):
        keep(MediaMemory(launch, MIB, "cuda_ipc"), image())


def test_features_in_lists_are_retained_too(launch: str) -> None:
    """Some models have several tensors for an image, and some put them into lists of lists."""
    parts = [torch.rand(3, 4), torch.rand(5, 4)]
    for feature in (parts, [parts]):
        item = image()
        item.feature = feature
        kept = keep(MediaMemory(launch, MIB), item)
        there = pickle.loads(pickle.dumps(for_attempt(kept, by_value=False))).mm_items[0].feature
        there = [part.materialize() for part in there] if feature is parts else there[0]
        assert all(map(torch.equal, there, parts))
