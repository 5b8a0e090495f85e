"""Control calls that are invalid or out of order are refused with a reason, before they block anything."""

from __future__ import annotations

import asyncio
import copy
import shutil
import socket
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from kevlar_testing.fakes.tokenizer_manager import Client, manager_with_adapter, run, until
from kevlar_testing.ports import ephemeral_port, to_itself
from sglang_kevlar.server.fan_out import GroupLostError
from sglang_kevlar.weights import control_guards
from sglang_kevlar.weights.control_guards import refuse_while_released, why_refused
from sglang_kevlar.weights.update_log import FOR_TRAINER, OpenUpdateLost, UpdateLog

# isort: split
from fastapi import HTTPException
from sglang.srt.managers.io_struct import (
    BeginWeightUpdateReqInput,
    ConfigureLoggingReq,
    EndWeightUpdateReqInput,
    GenerateReqInput,
    InitWeightsUpdateGroupReqInput,
    PauseGenerationReqInput,
    ProfileReqOutput,
    ReleaseMemoryOccupationReqInput,
    ResumeMemoryOccupationReqInput,
    SlowDownReqInput,
    UpdateWeightFromDiskReqInput,
    UpdateWeightsFromDistributedReqInput,
    UpdateWeightsFromTensorReqInput,
)

from kevlar_testing.event_loops import run_with_io

BEGIN, END = BeginWeightUpdateReqInput(), EndWeightUpdateReqInput()
TENSORS = UpdateWeightsFromTensorReqInput(serialized_named_tensors=[b"one rank"])
DISTRIBUTED = UpdateWeightsFromDistributedReqInput(names=[], dtypes=[], shapes=[])


@pytest.fixture
def manager(models, tmp_path):
    return manager_with_adapter(models, tmp_path)


def release(*tags: str) -> Any:
    return ReleaseMemoryOccupationReqInput(tags=list(tags))


def resume(*tags: str) -> Any:
    return ResumeMemoryOccupationReqInput(tags=list(tags))


def refusal(request: Any, *earlier: Any) -> str | None:
    changes = UpdateLog(frozenset())
    for each in earlier:
        changes.record(each)
    return run_with_io(why_refused(request, changes, longest_step=30))


@pytest.mark.parametrize(
    ("request_", "earlier", "reason"),
    [
        (BEGIN, [], None),
        (BEGIN, [BEGIN], "open already"),
        (BEGIN, [BEGIN, TENSORS, END], None),
        (END, [BEGIN], None),
        (END, [], "no weight update is open"),
        (END, [BEGIN, END], "no weight update is open"),
        (TENSORS, [BEGIN, TENSORS], None),
        (TENSORS, [], "no weight update is open"),
        (DISTRIBUTED, [BEGIN, END], "no weight update is open"),
        (SlowDownReqInput(forward_sleep_time=0.1), [], None),
        (SlowDownReqInput(forward_sleep_time=None), [], None),
        (SlowDownReqInput(forward_sleep_time=1e300), [], "less than 30 s"),
        (SlowDownReqInput(forward_sleep_time=float("nan")), [], "less than 30 s"),
        (UpdateWeightFromDiskReqInput(model_path="org/model"), [BEGIN], None),
        (UpdateWeightFromDiskReqInput(model_path="org/model", load_format="nonsense"), [], "'nonsense' is not known"),
    ],
)
def test_impossible_call_is_refused(request_: Any, earlier: list[Any], reason: str | None) -> None:
    said = refusal(request_, *earlier)
    assert said is None if reason is None else reason in str(said)


def test_incomplete_weights_are_refused(models: Path, tmp_path: Path) -> None:
    shutil.copytree(models / "llama-f32", tmp_path / "m")
    update = UpdateWeightFromDiskReqInput(model_path=str(tmp_path / "m"))
    assert refusal(update) is None
    (file,) = (tmp_path / "m").glob("*.safetensors")
    file.write_bytes(file.read_bytes()[: file.stat().st_size // 2])
    assert f"{file} cannot be read" in str(refusal(update))
    file.rename(file.with_name("other.safetensors"))
    (tmp_path / "m" / "model.safetensors.index.json").write_text('{"weight_map": {"w": "one.safetensors"}}')
    assert refusal(update) is None, "upstream loads only what the index names"


def test_ranks_do_not_wait_for_an_absent_trainer(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(control_guards, "TRAINER_TIMEOUT_S", 0.3)
    with socket.socket() as trainer:
        trainer.bind(("127.0.0.1", 0))
        fields = {"master_address": "127.0.0.1", "master_port": trainer.getsockname()[1], "world_size": 2}
        join = InitWeightsUpdateGroupReqInput(**fields, rank_offset=1)
        assert "no trainer listens" in str(refusal(join))
        trainer.listen()
        assert refusal(join) is None
    join.master_port = ephemeral_port()
    monkeypatch.setattr(socket.socket, "connect", to_itself)
    with asyncio.Runner(loop_factory=asyncio.SelectorEventLoop) as runner:  # uvloop connects without Python's sockets
        refused = runner.run(why_refused(join, UpdateLog(frozenset()), longest_step=30))
    assert "no trainer listens" in str(refused)
    join.master_port = -1
    assert "port must be" in str(refusal(join))


def test_requests_are_refused_while_memory_is_released(monkeypatch: pytest.MonkeyPatch) -> None:
    changes = UpdateLog(frozenset())
    changes.record(release("weights", "kv_cache"))
    monkeypatch.setattr(control_guards, "saves_memory", lambda: False)
    refuse_while_released(changes)  # nothing was really released
    monkeypatch.setattr(control_guards, "saves_memory", lambda: True)
    with pytest.raises(HTTPException, match="memory is released") as refused:
        refuse_while_released(changes)
    assert refused.value.status_code == 503
    assert "weights is released" in str(refusal(UpdateWeightFromDiskReqInput(model_path="m"), release("weights")))
    changes.record(resume("weights", "kv_cache"))
    refuse_while_released(changes)


def test_refused_call_does_not_block_new_requests(manager: Any) -> None:
    """SGLang would wait until all requests have finished, and block all new requests meanwhile."""

    async def test() -> None:
        held = manager.failover.dispatcher.in_flight
        running = Client(manager, text="a")
        await until(lambda: held)
        done, reason = await asyncio.wait_for(manager.end_weight_update(END), 5)
        assert not done and "call begin_weight_update first" in reason
        await manager.resume_memory_occupation(resume())  # no memory is released
        update = UpdateWeightFromDiskReqInput(model_path="m", load_format="nonsense", abort_all_requests=True)
        assert not (await asyncio.wait_for(manager.update_weights_from_disk(update), 5))[0]
        new = Client(manager, text="b")
        await until(lambda: len(held) == 2)
        await running.leave()
        await new.leave()

    run(manager, test)


def test_update_waits_for_requests_but_not_for_stalled_clients(manager: Any) -> None:
    """All new requests wait for the update."""

    async def test() -> None:
        held, lock = manager.failover.dispatcher.in_flight, manager.model_update_lock
        answers = [manager.generate_request(GenerateReqInput(text="a", rid=rid, stream=True)) for rid in ("a", "b")]
        outputs = [asyncio.create_task(anext(each)) for each in answers]
        await until(lambda: len(held) == 2)

        async def update() -> None:
            async with lock.writer_lock:
                assert not held and await lock.is_locked()

        updates = [asyncio.create_task(update()) for _ in range(2)]
        new = None
        for rid, output in zip("ab", outputs, strict=True):
            await asyncio.sleep(0.05)
            new = new or Client(manager, text="new")
            assert not any(each.done() for each in updates)
            manager.abort_request(rid)
            await output  # and no further output is requested
        await asyncio.wait_for(asyncio.gather(*updates), 5)
        assert new is not None
        await until(lambda: len(held) == 1)
        assert await lock.is_locked()
        await new.leave()
        assert not await lock.is_locked()
        for each in answers:
            await each.aclose()

    run(manager, test)


def test_requests_waiting_for_an_update_do_not_block_it(manager: Any) -> None:
    """This happens when all groups with weights from a trainer are lost."""

    async def test() -> None:
        held = manager.failover.dispatcher.in_flight
        client = Client(manager, text="a")
        await until(lambda: held)
        manager.changes.record(TENSORS)
        async with asyncio.timeout(5), manager.model_update_lock.writer_lock:
            assert held
        await client.leave()

    run(manager, test)


def test_an_update_that_waits_for_requests_proceeds_when_they_are_paused(manager: Any) -> None:
    async def test() -> None:
        held = manager.failover.dispatcher.in_flight
        client = Client(manager, text="a")
        await until(lambda: held)

        async def update() -> None:
            async with manager.model_update_lock.writer_lock:
                assert held and manager.changes.paused

        waiting = asyncio.create_task(update())
        await asyncio.sleep(0)
        await manager.pause_generation(PauseGenerationReqInput(mode="retract"))
        await waiting
        await client.leave()

    run(manager, test)


def test_requests_run_while_an_update_waits_for_a_restart(manager: Any) -> None:
    async def test() -> None:
        lock, held = manager.model_update_lock, manager.failover.dispatcher.in_flight
        is_back = asyncio.Event()

        async def update() -> None:
            async with lock.writer_lock:
                async with lock.suspended():
                    await is_back.wait()
                assert not held

        updating = asyncio.create_task(update())
        await asyncio.sleep(0)
        during = Client(manager, text="a")
        await until(lambda: held)
        is_back.set()
        await asyncio.sleep(0)
        after = Client(manager, text="b")
        await asyncio.sleep(0.1)
        assert len(held) == 1 and not updating.done()
        await during.leave()
        await updating
        await after.leave()

    run(manager, test)


def test_pause_with_abort_also_aborts_requests_paused_in_place(manager: Any) -> None:
    """Groups do not run these requests until they are ordered to retract them, so SGLang would wait for ever."""

    async def test() -> None:
        for mode in ("in_place", "abort"):
            await manager.pause_generation(PauseGenerationReqInput(mode=mode))
        (pause,) = manager.changes.replay()
        assert pause.mode == "retract"

    run(manager, test)


def test_invalid_logging_and_profiling_calls_are_client_errors(manager: Any) -> None:
    async def test() -> None:
        async def fails(request: Any) -> list[Any]:
            return [ProfileReqOutput(success=False, message="it is not in progress")]

        manager.profile_communicator = fails
        with pytest.raises(HTTPException, match="not in progress") as refused:
            await manager.stop_profile()
        assert refused.value.status_code == 400
        with pytest.raises(HTTPException, match="NONSENSE"):
            manager.configure_logging(ConfigureLoggingReq(log_level="nonsense"))

    run(manager, test)


@pytest.mark.parametrize(
    ("released", "call", "left"),
    [
        ("kv_cache", release(), ["cuda_graph", "weights"]),
        ("kv_cache weights", release("weights"), []),
        ("kv_cache weights", resume(), ["kv_cache", "weights"]),
        ("weights", resume("kv_cache", "weights"), ["weights"]),
        ("weights", resume("kv_cache"), []),
        ("", resume(), []),
    ],
)
def test_memory_is_released_and_resumed_once(released: str, call: Any, left: list[str]) -> None:
    """This holds whichever tags a trainer sends, and however often."""
    changes = UpdateLog(frozenset())
    if released:
        changes.record(release(*released.split()))
    call = type(call)(tags=call.tags)
    assert control_guards.drop_applied_tags(call, changes) is bool(left) and call.tags == left


def test_the_end_of_an_implicit_update_survives_a_group_crash(manager: Any) -> None:
    """Another group then executes the call. After a second crash, the call counts as the cause."""
    lives: dict[str, int] = {}

    def dying(name: str) -> Any:
        async def answer(request: Any) -> list[Any]:
            if lives[name]:
                lives[name] -= 1
                raise GroupLostError(name, [(0, 1)], attempts=1)
            manager.changes.record(request)
            return [SimpleNamespace(success=True, message=name)]

        return answer

    async def test() -> None:
        for name in ("begin_weight_update", "end_weight_update", "update_weights_from_tensor"):
            setattr(manager, f"{name}_communicator", dying(name))
        lives.update(begin_weight_update=0, end_weight_update=1, update_weights_from_tensor=0)
        assert await manager.update_weights_from_tensor(TENSORS) == (True, "update_weights_from_tensor")
        lives["end_weight_update"] = 2
        with pytest.raises(GroupLostError):
            await manager.update_weights_from_tensor(TENSORS)

    run(manager, test)


@pytest.mark.parametrize("then", ["begin", "end", "disk"])
def test_after_a_rollback_buckets_are_refused_until_the_trainer_starts_again(manager: Any, then: str) -> None:
    async def answer(request: Any) -> list[Any]:
        manager.changes.record(request)
        return [SimpleNamespace(success=True, message="done")]

    async def test() -> None:
        for name in ("begin_weight_update", "end_weight_update", "update_weights_from_tensor"):
            setattr(manager, f"{name}_communicator", answer)
        await manager.begin_weight_update(BeginWeightUpdateReqInput())
        await manager.update_weights_from_tensor(msgspec.structs.replace(TENSORS, weight_version="1"))
        assert manager.config_value("weight_version") == "1"
        manager.group_lost(0, 1)
        assert manager.config_value("weight_version") == "default"
        for _ in range(2):
            assert await manager.update_weights_from_tensor(TENSORS) == (False, control_guards.ROLLED_BACK)
        if then == "begin":
            assert (await manager.begin_weight_update(BeginWeightUpdateReqInput()))[0]
        elif then == "end":
            assert await manager.end_weight_update(END) == (False, control_guards.ROLLED_BACK)
        else:
            manager.changes.record(UpdateWeightFromDiskReqInput(model_path="m"))
        assert (await manager.update_weights_from_tensor(TENSORS))[0]

    run(manager, test)


def test_a_trainer_that_never_begins_its_updates_is_not_locked_out_by_a_rollback() -> None:
    begin = BeginWeightUpdateReqInput(rid=FOR_TRAINER)
    assert refusal(copy.copy(begin), begin, OpenUpdateLost()) is None


def test_update_without_begin_call_is_begun_and_ended_implicitly(manager: Any) -> None:
    """Trainers written for an older SGLang send such updates, several at once."""
    sent: list[str] = []
    begun: list[Any] = []

    def answering(name: str) -> Any:
        async def answer(request: Any) -> list[Any]:
            sent.append(name)
            if isinstance(request, BeginWeightUpdateReqInput):
                begun.append(request)
            manager.changes.record(request)
            await asyncio.sleep(0.001)
            return [SimpleNamespace(success=name != "fails", message=name)]

        return answer

    async def test() -> None:
        for name in ("begin_weight_update", "end_weight_update", "update_weights_from_tensor"):
            setattr(manager, f"{name}_communicator", answering(name))
        manager.update_weights_from_distributed_communicator = answering("fails")
        calls = [manager.update_weights_from_tensor(TENSORS) for _ in range(2)]
        assert [done for done, _ in await asyncio.gather(*calls)] == [True, True]
        whole = ["begin_weight_update", "update_weights_from_tensor", "end_weight_update"]
        assert sent == whole * 2
        sent.clear()
        assert await manager.update_weights_from_distributed(DISTRIBUTED) == (False, "fails")
        assert sent == ["begin_weight_update", "fails", "end_weight_update"]
        sent.clear()
        manager.changes.record(copy.copy(begun[0]))  # begun by a frontend that then crashed
        assert (await manager.update_weights_from_tensor(TENSORS))[0]
        assert sent == ["update_weights_from_tensor", "end_weight_update"]
        await manager.begin_weight_update(BEGIN)
        sent.clear()
        await manager.update_weights_from_tensor(TENSORS)
        assert sent == ["update_weights_from_tensor"]

    run(manager, test)
