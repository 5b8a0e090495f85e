"""Versions that a trainer publishes to a folder are loaded once their marker exists, while other groups serve."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Callable, Coroutine
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from fastapi import HTTPException

from kevlar_testing.event_loops import run_with_io
from sglang_kevlar.config.weight_files import WeightFiles
from sglang_kevlar.weights import published as published_weights
from sglang_kevlar.weights.published import Publication, PublishedWeights, read_marker


@pytest.mark.parametrize(
    ("text", "publication"),
    [
        ("weight_v000007\n", Publication("weight_v000007", "7")),
        ("run-3/weight_v000000", Publication("weight_v000000", "0", "run-3")),
        ("best", Publication("best", "best")),
        ("\n", None),
    ],
)
def test_the_marker_names_a_version(text: str, publication: Publication | None) -> None:
    assert read_marker(text) == publication


@pytest.mark.parametrize("text", ["..", "run/", "a\0b", "x" * 300])
def test_marker_without_a_folder_name_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="must name a folder"):
        read_marker(text)


class Manager:
    """A fake manager with ``serving`` serving groups. An update takes a moment, and fails for ``bad`` versions."""

    def __init__(self, groups: int, serving: int) -> None:
        self.known, self.serving = groups, serving
        self.bad: set[str] = set()
        self.loaded: list[tuple[str, str]] = []
        self.changes = SimpleNamespace(weights=None, weight_version=None)
        self.manager = self
        self.rolling = SimpleNamespace(in_progress=False, status=lambda: {"error": self.error})
        self.error: str | None = None

    def count_groups(self) -> int:
        return self.known

    def count_up_to_date(self) -> int:
        return min(self.serving, self.known)

    async def roll_weights(self, update: Any, deadline: float) -> None:
        if self.serving < 2:
            raise HTTPException(409, "1 worker group serves")
        self.rolling.in_progress = True
        asyncio.get_running_loop().call_later(0.01, self._end, update, "one by one")

    def _end(self, update: Any, way: str) -> None:
        self.rolling.in_progress = False
        self.error = "no group can load it" if update.weight_version in self.bad else None
        if self.error is None:
            self.loaded.append((update.weight_version, way))
            found = WeightFiles(update.model_path).identify()
            self.changes = SimpleNamespace(weights=update, weight_version=update.weight_version, fingerprint=found)

    async def update_weights_from_disk(self, update: Any, _: Any) -> tuple[bool, str, int]:
        self._end(update, "all at once")
        return self.error is None, self.error or "", 0


def publish(folder: Path, name: str, marked: bool = True, place: str = "") -> None:
    (folder / place / name).mkdir(parents=True, exist_ok=True)
    if marked:
        (folder / "latest").write_text(name)


def play(manager: Manager, folder: Path, test: Callable[[PublishedWeights], Coroutine[Any, Any, None]]) -> None:
    async def main() -> None:
        published = PublishedWeights(str(folder), manager)  # type: ignore[arg-type]
        published.start()
        try:
            async with asyncio.timeout(20):
                await test(published)
        finally:
            await published.close()

    run_with_io(main())


@pytest.fixture(autouse=True)
def hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(published_weights, "POLL_INTERVAL_S", 0.005)
    monkeypatch.setattr(published_weights, "RETRY_INTERVAL_S", 0.02)


async def until(condition: Callable[[], Any]) -> None:
    while not condition():
        await asyncio.sleep(0.002)


def test_newest_version_is_loaded_once_its_marker_exists(tmp_path: Path) -> None:
    manager = Manager(2, serving=2)

    async def test(published: PublishedWeights) -> None:
        publish(tmp_path, "weight_v000001", marked=False)
        await asyncio.sleep(0.05)
        assert not manager.loaded
        publish(tmp_path, "weight_v000001")
        await until(lambda: published.status()["weight_version"] == "1")
        publish(tmp_path, "weight_v000002", place="updates")
        await until(lambda: published.status()["weight_version"] == "2")
        assert manager.loaded == [("1", "one by one"), ("2", "one by one")]

    play(manager, tmp_path, test)
    # A restarted frontend finds that the groups already have this version.
    play(manager, tmp_path, lambda published: until(lambda: published.status()["weight_version"] == "2"))
    assert len(manager.loaded) == 2


@pytest.mark.io
@pytest.mark.parametrize(
    ("run", "weights", "loads"), [("b", b"two", 2), ("a", b"two", 2), ("b", b"one", 2), ("a", b"one", 1)]
)
async def test_a_name_that_is_published_again_is_loaded_unless_its_weights_serve(
    tmp_path: Path, run: str, weights: bytes, loads: int
) -> None:
    manager = Manager(1, serving=1)
    published = PublishedWeights(str(tmp_path), manager)  # type: ignore[arg-type]
    publish(tmp_path, "weight_v000007", marked=False)
    for second, (name, content) in enumerate([("a", b"one"), (run, weights)]):
        (tmp_path / "weight_v000007" / "model.bin").write_bytes(content)
        (tmp_path / "latest").write_text(f"{name}/weight_v000007")
        os.utime(tmp_path / "latest", (second, second))
        assert await published._poll()
    assert len(manager.loaded) == loads

    (tmp_path / "weight_v000007" / "model.bin").write_bytes(b"published while the frontend was down")
    assert await PublishedWeights(str(tmp_path), manager)._poll()  # type: ignore[arg-type]
    assert len(manager.loaded) == loads + 1


def test_wait_for_a_lost_group_is_bounded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    manager = Manager(2, serving=1)
    publish(tmp_path, "weight_v000001")

    async def test(published: PublishedWeights) -> None:
        await until(lambda: published.status()["error"])
        assert "1 worker group serves" in published.status()["error"] and not manager.loaded
        monkeypatch.setattr(published_weights, "SECOND_GROUP_TIMEOUT_S", 0.0)
        await until(lambda: manager.loaded)
        assert manager.loaded == [("1", "all at once")]
        await until(lambda: published.status()["error"] is None)

    play(manager, tmp_path, test)


def test_failed_version_is_reported_and_retried(tmp_path: Path) -> None:
    manager = Manager(1, serving=1)

    async def test(published: PublishedWeights) -> None:
        (tmp_path / "latest").write_text("weight_v000003")
        await until(lambda: "does not exist" in str(published.status()["error"]))
        publish(tmp_path, "weight_v000003")
        index = tmp_path / "weight_v000003" / "model.safetensors.index.json"
        index.write_text("[]")
        await until(lambda: "no attribute" in str(published.status()["error"]))
        index.write_text(json.dumps({"metadata": {"delta_encoding": "xor"}}))
        await until(lambda: "is a delta" in str(published.status()["error"]))
        manager.bad.add("3")
        index.unlink()
        await until(lambda: "no group can load it" in str(published.status()["error"]))
        manager.bad.clear()
        await until(lambda: published.status() == {"folder": str(tmp_path), "weight_version": "3", "error": None})

    play(manager, tmp_path, test)
