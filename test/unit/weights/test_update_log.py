"""The update log replays to a restarted group the updates that it has missed."""

from __future__ import annotations

import errno
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from fastapi import HTTPException

from kevlar_testing.fakes.lifecycles import lifecycle
from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.managers.io_struct import (  # noqa: E402
    AddExternalCorpusReqInput,
    ContinueGenerationReqInput,
    FlushCacheReqInput,
    LoadLoRAAdapterReqInput,
    PauseGenerationReqInput,
    ReleaseMemoryOccupationReqInput,
    RemoveExternalCorpusReqInput,
    ResumeMemoryOccupationReqInput,
    SetInternalStateReq,
    UnloadLoRAAdapterReqInput,
    UpdateWeightFromDiskReqInput,
    UpdateWeightsFromDistributedReqInput,
    UpdateWeightVersionReqInput,
)

from sglang_kevlar.config.plan import Paths  # noqa: E402
from sglang_kevlar.core.group_source import Place  # noqa: E402
from sglang_kevlar.weights import update_log  # noqa: E402
from sglang_kevlar.weights.update_log import AddedCorpora, UpdateLog, changes_weights  # noqa: E402

START = frozenset({"start"})


def load(name: str, path: str = "/p") -> Any:
    return LoadLoRAAdapterReqInput(lora_name=name, lora_path=path)


def unload(name: str) -> Any:
    return UnloadLoRAAdapterReqInput(lora_name=name)


def disk(path: str) -> Any:
    return UpdateWeightFromDiskReqInput(model_path=path)


def distributed() -> Any:
    return UpdateWeightsFromDistributedReqInput(names=["w"], dtypes=["float32"], shapes=[[1]])


def version(name: str) -> Any:
    return UpdateWeightVersionReqInput(new_version=name)


def after(*requests: Any) -> UpdateLog:
    changes = UpdateLog(START)
    for request in requests:
        changes.record(request)
    return changes


def channel(group: int, epoch: int = 1) -> Any:
    return SimpleNamespace(group=group, epoch=epoch, remote=False, place=Place(str(group)))


def has_all_updates(changes: UpdateLog, channel: Any) -> None:
    channel.lifecycle.has_all_updates = True
    changes.save_groups()


def test_a_marker_tells_the_launcher_whether_anything_has_changed(tmp_path):
    paths = Paths(str(tmp_path))
    changes, marker = UpdateLog(START, paths.changes), Path(paths.has_changes)
    changes.record(update := disk("/w"))
    assert marker.exists()
    changes.retract(update)
    assert not marker.exists()
    changes.corpora.record(AddExternalCorpusReqInput(corpus_id="c"))
    assert marker.exists()


def test_empty_log_replays_nothing():
    assert after().replay() == [] and after(FlushCacheReqInput()).replay() == []


def test_replay_order_is_weights_version_adapters_pause():
    pause, adapter, name, weights = PauseGenerationReqInput(mode="retract"), load("a"), version("v"), disk("/w")
    assert after(pause, adapter, name, weights).replay() == [weights, name, adapter, pause]


def test_only_the_last_weights_and_version_are_replayed():
    last, name = disk("/2"), version("2")
    assert after(disk("/1"), version("1"), last, name).replay() == [last, name]


def test_live_updates_cannot_be_replayed_until_weights_come_from_disk():
    changes = after(distributed())
    assert "UpdateWeightsFromDistributed" in changes.not_replayable
    changes.record(load("a"))
    assert changes.not_replayable is not None
    changes.record(disk("/w"))
    assert changes.not_replayable is None
    assert changes_weights(distributed()) and changes_weights(disk("/w")) and not changes_weights(load("a"))


def test_adapters_are_replayed_in_load_order_unless_unloaded():
    a, b, c = load("a"), load("b"), load("c")
    assert after(a, b, unload("a"), c).replay() == [b, c]
    again = load("a", "/other")
    assert after(a, b, unload("a"), again).replay() == [b, again]
    assert after(unload("a")).replay() == []


def test_initial_adapters_can_be_unloaded_and_reloaded():
    gone, back = unload("start"), load("start", "/new")
    assert after(gone).replay() == [gone]
    assert after(gone, back).replay() == [gone, back]
    # A new group has the adapter under the id of the first unload.
    gone_again = UnloadLoRAAdapterReqInput(lora_name="start", lora_id="of the second load")
    assert after(gone, back, gone_again).replay() == [gone]


def test_next_frontend_holds_new_requests_from_a_pause_with_abort_until_generation_continues(tmp_path):
    file = str(tmp_path / "changes")
    UpdateLog(frozenset(), file).note_abort_pause()
    changes = UpdateLog(frozenset(), file)
    assert changes.holds_new_requests and not changes.paused and changes.replay() == []
    changes.record(ContinueGenerationReqInput())
    assert not UpdateLog(frozenset(), file).holds_new_requests


def test_pause_lasts_until_continued_and_abort_is_no_pause():
    assert after(PauseGenerationReqInput(mode="in_place"), ContinueGenerationReqInput()).replay() == []
    assert after(PauseGenerationReqInput(mode="abort")).replay() == []


def test_log_does_not_grow_beyond_what_is_loaded():
    requests = [request for _ in range(50) for request in (load("a"), unload("a"), unload("start"), load("start"))]
    assert len(after(*requests).replay()) == 2


def test_update_that_no_group_applied_is_rolled_back():
    good, bad, adapter = disk("/good"), disk("/bad"), load("a")
    changes = after(good, adapter, bad)
    changes.record(FlushCacheReqInput())
    changes.retract(bad)
    assert changes.replay() == [good, adapter]
    changes.retract(bad)
    assert changes.replay() == [good, adapter]

    live = distributed()
    changes.record(live)
    changes.retract(live)
    assert changes.not_replayable is None

    failed = unload("a")
    changes.record(failed)
    changes.retract(failed)
    assert changes.replay() == [good, adapter]


def test_rollback_keeps_other_updates():
    """Updates of different types overlap: one may fail after the next was recorded."""
    good, bad, adapter, other = disk("/good"), disk("/bad"), load("a"), load("b")
    changes = after(good, adapter, bad, other)
    content = changes.content
    changes.retract(adapter)
    assert changes.replay() == [bad, other] and changes.content == content
    changes.retract(bad)
    assert changes.replay() == [good, other] and changes.content != content

    live, weights = distributed(), disk("/w")
    changes = after(live, weights)
    changes.retract(weights)
    assert changes.not_replayable is not None
    changes.retract(live)
    assert changes.not_replayable is None


def test_updates_beyond_the_rollback_window_are_kept():
    first = load("first")
    changes = after(first, *(load(f"a{i}") for i in range(100)))
    assert len(changes.replay()) == 101
    changes.retract(first)
    assert changes.replay()[0] is first


def test_the_weight_version_is_the_last_one_named():
    named = UpdateWeightFromDiskReqInput(model_path="/w", weight_version="disk")
    assert after(version("old"), named).weight_version == "disk"
    assert after(version("old"), named).replay() == [named]
    assert after(named, version("new")).weight_version == "new"
    assert after(version("kept"), disk("/unnamed")).weight_version == "kept"
    live = UpdateWeightsFromDistributedReqInput(names=[], dtypes=[], shapes=[], weight_version="live")
    assert after(named, live).weight_version == "live"
    # The weights on disk have no name of their own, so a starting group must be sent the name.
    unnamed = disk("/later")
    (weights, told) = after(live, unnamed).replay()
    assert weights is unnamed and told.new_version == "live"


def test_rolling_update_keeps_the_old_and_the_new_state(tmp_path: Path) -> None:
    changes = UpdateLog(frozenset(), str(tmp_path / "changes"))
    first, adapter, second = disk("/first"), load("a"), disk("/second")
    for request in (first, adapter):
        changes.record(request)
    changes.channels = group = {0: SimpleNamespace(remote=False, lifecycle=lifecycle())}
    has_all_updates(changes, group[0])
    old = changes.content
    changes.begin_rolling(second)
    assert changes.replay(old=True) == [first, adapter] and changes.replay() == [second, adapter]
    assert changes.content != old

    # Until a group has loaded the update, a restarted frontend treats it as unsent, though a group may have it.
    changes.sent_to(second, channel(0))
    after_a_crash = UpdateLog(frozenset(), str(tmp_path / "changes"))
    assert after_a_crash.replay() == [first, adapter] and after_a_crash.content == old
    assert after_a_crash.is_doubtful(channel(0)) and not changes.is_doubtful(channel(0))
    assert not after_a_crash.is_doubtful(channel(1)) and not after_a_crash.is_doubtful(channel(0, epoch=2))

    changes.confirm(second)
    assert not group[0].lifecycle.has_all_updates, "it has the old weights"
    has_all_updates(changes, group[0])
    after_a_crash = UpdateLog(frozenset(), str(tmp_path / "changes"))
    assert after_a_crash.replay() == [second, adapter] and after_a_crash.has_all(0, 1)
    assert not after_a_crash.is_doubtful(channel(0)) and not after_a_crash.has_all(1, 1)

    changes.retract(second)
    changes.end_rolling()
    assert changes.content == old and changes.replay() == [first, adapter]
    assert UpdateLog(frozenset(), str(tmp_path / "changes")).replay() == [first, adapter]
    with pytest.raises(AssertionError):
        changes.replay(old=True)


def test_group_serves_even_when_the_disk_is_full(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An error here would crash the frontend, and with it all streams."""
    changes = UpdateLog(frozenset(), str(tmp_path / "changes"))
    changes.channels = groups = {group: SimpleNamespace(remote=False, lifecycle=lifecycle(group)) for group in (0, 1)}

    def full(path: str, content: bytes) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    with monkeypatch.context() as disk_is_full:
        disk_is_full.setattr(update_log, "write_atomically", full)
        has_all_updates(changes, groups[0])
        for change in (changes.record, changes.begin_rolling):
            with pytest.raises(HTTPException, match=r"507: UpdateWeightFromDisk.* No space"):
                change(disk("/new"))
            assert changes.replay() == [], "no running group has got it"
        changes.record(PauseGenerationReqInput(mode="retract"))
        assert changes.paused
        changes.record(ContinueGenerationReqInput())
        assert not changes.paused
    has_all_updates(changes, groups[1])
    after_a_crash = UpdateLog(frozenset(), str(tmp_path / "changes"))
    assert after_a_crash.has_all(0, 1) and after_a_crash.has_all(1, 1)

    changes.begin_rolling(new := disk("/new"))
    with monkeypatch.context() as disk_is_full:
        disk_is_full.setattr(update_log, "write_atomically", full)
        changes.confirm(new)
        changes.retract(new)
        changes.end_rolling()
    assert changes.replay() == []


def test_memory_release_is_replayed_to_a_new_group():
    def tags(*requests):
        return [change.tags for change in after(*requests).replay()]

    release, resume = ReleaseMemoryOccupationReqInput, ResumeMemoryOccupationReqInput
    assert tags(release()) == [["cuda_graph", "kv_cache", "weights"]]
    assert tags(release(tags=["weights"]), release(tags=["kv_cache"])) == [["kv_cache", "weights"]]
    assert tags(release(), resume(tags=["weights"])) == [["cuda_graph", "kv_cache"]]
    assert tags(release(), resume()) == tags(resume()) == []


def test_settings_are_merged():
    def settings(*values):
        return [
            change.server_args for change in after(*(SetInternalStateReq(server_args=one) for one in values)).replay()
        ]

    assert settings({"a": 1, "b": 1}, {"b": 0.5}) == [{"a": 1, "b": 0.5}]


def test_memory_is_released_after_everything_else():
    changes = after(ReleaseMemoryOccupationReqInput(), disk("/w"), load("a"))
    assert isinstance(changes.replay()[-1], ReleaseMemoryOccupationReqInput)
    assert changes.is_change(ResumeMemoryOccupationReqInput())
    assert not changes.is_change(ReleaseMemoryOccupationReqInput(tags=["weights"]))  # released already


def test_corpora_are_persisted_up_to_a_limit(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(update_log, "MAX_CORPUS_TOKENS", 10)
    corpora = AddedCorpora(str(tmp_path / "corpora"))

    def add(name: str, tokens: int) -> Any:
        request = AddExternalCorpusReqInput(corpus_id=name, token_chunks=[[1] * tokens])
        corpora.record(request)
        return request

    def known() -> list[str]:
        read, given = AddedCorpora(str(tmp_path / "corpora")), []
        while (one := read.next_missing(given)) is not None:
            given.append(one)
        return [f"{one.corpus_id}{len(one.token_chunks[0])}" for one in given]

    add("a", 6), add("b", 5)
    assert known() == ["a6"]
    add("b", 4)
    replacing = add("a", 1)
    assert known() == ["a1", "b4"]
    corpora.record(replacing)
    corpora.retract(replacing)
    assert known() == ["a6", "b4"]
    corpora.record(RemoveExternalCorpusReqInput(corpus_id="a"))
    corpora.record(RemoveExternalCorpusReqInput(corpus_id="unknown"))
    assert known() == ["b4"]


@pytest.mark.parametrize("keeps_folder", [False, True])
def test_weights_whose_files_are_gone_are_copied_from_a_group(tmp_path: Path, keeps_folder: bool) -> None:
    """Trainers delete a checkpoint once all groups have loaded it."""
    published = tmp_path / "weight_v000001"
    published.mkdir()
    (published / "model.safetensors").touch()
    changes = UpdateLog(frozenset(), str(tmp_path / "changes"))
    update = UpdateWeightFromDiskReqInput(model_path=str(published), weight_version="1")
    changes.record(update)
    content = changes.content
    (published / "model.safetensors").unlink()
    if not keeps_folder:
        published.rmdir()
    changes.check_weight_files()
    assert changes.not_replayable is None, "it may still fail"
    changes.settle([])
    pause = PauseGenerationReqInput(mode="retract")
    changes.record(pause)
    changes.check_weight_files()
    for each in (changes, UpdateLog(frozenset(), str(tmp_path / "changes"))):
        assert "is gone" in str(each.not_replayable) and each.content == content
        assert [getattr(change, "new_version", None) for change in each.replay()] == ["1", None]
    changes.retract(pause)
    assert [change.new_version for change in changes.replay()] == ["1"] and "is gone" in str(changes.not_replayable)
    changes.record(UpdateWeightFromDiskReqInput(model_path="another/host"))
    changes.settle([])
    changes.check_weight_files()
    assert changes.not_replayable is None
