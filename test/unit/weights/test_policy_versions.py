"""A request is served by the weight version that it names, waits for that version, or is rejected."""

from __future__ import annotations

import asyncio
import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import fastapi
import pytest

from sglang_kevlar.core.failure import InvalidRequestError
from sglang_kevlar.server.outcome import SCOPE_KEY, RequestOutcome
from sglang_kevlar.weights import version_gate
from sglang_kevlar.weights.policy_versions import MAX_VERSIONS, PublishedVersions, parse_constraint
from sglang_kevlar.weights.version_gate import PolicyVersions, VersionChangedError


@pytest.mark.parametrize(
    ("published", "wish", "granted"),
    [
        ("7", {"min_version": 7}, True),
        ("7", {"min_version": "8"}, False),
        ("9 10", {"min_version": 9}, True),  # 10 is less than 9 as text
        ("10 9", {"min_version": 10}, True),  # and 9 came later
        ("5 8", {"min_version": 6}, True),  # skipped
        ("red blue", {"min_version": "red"}, True),
        ("red blue", {"min_version": "green"}, False),
        ("red blue", {"exact_version": "red"}, False),
        ("red blue", {"exact_version": "blue"}, True),
        ("1 2 3 2", {"min_version": 3}, False),  # rolled back
        ("1 2 3 1", {"min_version": 2}, False),  # a new trainer counts from the beginning
        ("1 1+replaced-0a1b2c3d", {"min_version": 1}, False),
        ("1 1+replaced-0a1b2c3d", {"exact_version": 1}, False),
        ("1 1+replaced-0a1b2c3d", {"exact_version": "1+replaced-0a1b2c3d"}, True),
        ("1 2+unconfirmed", {"min_version": 1}, False),
        ("1 2+unconfirmed 2", {"min_version": 1}, True),
        ("default", {"min_version": 0}, True),
        ("default", {"exact_version": 0}, True),
        ("default 1", {"exact_version": 0}, False),
        ("default 1", {"min_version": 0}, True),
        ("default 1", {"min_version": 0, "exact_version": 1}, True),
    ],
)
def test_versions_are_ordered_by_publication(published: str, wish: Any, granted: bool) -> None:
    first, *others = published.split()
    versions = PublishedVersions([first])
    for version in others:
        versions.publish(version)
    read = parse_constraint(wish)
    assert read is not None and versions.grants(read) is granted


@pytest.mark.parametrize("field", [None, {}, {"min_version": None, "exact_version": None}, {"wait": 5}])
def test_empty_constraint_is_accepted(field: Any) -> None:
    assert parse_constraint(field) is None


@pytest.mark.parametrize(
    "field", [7, "7", [], {"min": 1}, {"min_version": 1.5}, {"min_version": True}, {"exact_version": "x" * 300},
              {"min_version": 1, "wait": -1}, {"min_version": 1, "wait": float("nan")}, {"min_version": 1, "wait": "1"}]
)  # fmt: skip
def test_invalid_constraint_is_reported(field: Any) -> None:
    with pytest.raises(ValueError, match="weight_version"):
        parse_constraint(field)


def test_old_versions_are_forgotten() -> None:
    versions = PublishedVersions(["default"])
    for number in range(MAX_VERSIONS + 5):
        versions.publish(f"v{number}")
    assert len(versions.order) == MAX_VERSIONS and versions.now == f"v{MAX_VERSIONS + 4}"


def asking(**wish: Any) -> tuple[Any, RequestOutcome]:
    async def receive() -> Any:
        await asyncio.sleep(60)

    outcome = RequestOutcome()
    request = fastapi.Request({"type": "http", SCOPE_KEY: outcome, "headers": []}, receive)
    request._body = json.dumps({"weight_version": wish}).encode()
    return request, outcome


def versions_in(path: Path, max_waiting: int = 5) -> PolicyVersions:
    """Of a server whose groups have the version that was published last."""
    groups: Any = SimpleNamespace(labels_for_new_requests=lambda: [versions._versions.now])
    versions = PolicyVersions("default", str(path / "versions.json"), True, max_waiting, groups)
    return versions


async def test_a_request_waits_for_its_version(tmp_path: Path) -> None:
    versions = versions_in(tmp_path)
    request, outcome = asking(min_version=2, wait=30)
    admitted = asyncio.create_task(versions.admit(request))
    for version in ("1", "2"):
        await asyncio.sleep(0.01)
        assert not admitted.done()
        versions.publish(version)
    assert await admitted and outcome.failure is None
    assert json.loads((tmp_path / "versions.json").read_text()) == ["0", "1", "2"]
    assert await versions_in(tmp_path).admit(asking(exact_version=2)[0])


def test_version_is_published_even_when_the_disk_is_full(tmp_path: Path) -> None:
    """An error in the middle of an update would crash the frontend, and with it all streams."""
    versions = versions_in(tmp_path / "gone")
    versions.publish("1")
    assert versions._versions.now == "1"


async def test_rejection_tells_the_client_to_retry(tmp_path: Path) -> None:
    async def refusal(versions: PolicyVersions, **wish: Any) -> tuple[int, int | None]:
        request, outcome = asking(**wish)
        with pytest.raises(InvalidRequestError, match="weight"):
            await versions.admit(request)
        assert outcome.failure is not None
        return outcome.failure.status, outcome.failure.retry_after

    versions = versions_in(tmp_path, max_waiting=1)
    assert await refusal(versions, min_version=1) == (409, 1)
    assert await refusal(versions, min_version=1, wait=0.05) == (409, 1)
    assert await refusal(versions, nonsense=1) == (400, None)
    waiting = asyncio.create_task(versions.admit(asking(min_version=1, wait=30)[0]))
    await asyncio.sleep(0.01)
    assert await refusal(versions, min_version=1, wait=30) == (503, 1)
    versions.publish("1")
    await waiting


async def test_disconnected_client_stops_waiting(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(version_gate, "_DISCONNECT_POLL_INTERVAL_S", 0.01)
    request, _ = asking(min_version=1, wait=3000)
    left = asyncio.Event()

    async def receive() -> Any:
        await left.wait()
        return {"type": "http.disconnect"}

    request._receive = receive
    waiting = asyncio.create_task(versions_in(tmp_path).admit(request))
    await asyncio.sleep(0.03)
    assert not waiting.done()
    left.set()
    with pytest.raises(InvalidRequestError):
        await asyncio.wait_for(waiting, 5)


async def test_response_never_has_tokens_of_another_version(tmp_path: Path) -> None:
    versions = versions_in(tmp_path)
    versions.publish("1")
    request, outcome = asking(exact_version=1)
    wish = await versions.admit(request)
    assert wish is not None
    whole = {"meta_info": {"weight_version": "1", "completion_tokens": 3}}
    versions.check(wish, [whole, whole], request)
    assert whole["meta_info"]["weight_version_start"] == whole["meta_info"]["weight_version_end"] == "1"
    versions.publish("2")
    spans = [{"version": "1", "start": 0, "end": 2}, {"version": "2", "start": 2, "end": 3}]
    mixed = {"meta_info": {"weight_version": "2", "weight_versions": spans, "completion_tokens": 3}}
    versions.check(wish, {"meta_info": {"weight_version": "2", "completion_tokens": 0}}, request)
    with pytest.raises(VersionChangedError):
        versions.check(wish, mixed, request)
    assert outcome.failure is not None and outcome.failure.status == 409
