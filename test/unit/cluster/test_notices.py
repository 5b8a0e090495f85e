"""Preemption notices in the instance metadata of each cloud, read from a fake metadata server on loopback."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from email.utils import format_datetime

import pytest

from kevlar_testing.event_loops import run_with_io
from kevlar_testing.fakes.cloud_stand_in import Cloud
from sglang_kevlar.cluster.gateway import spot_notices as control
from sglang_kevlar.cluster.gateway import spot_watch
from sglang_kevlar.cluster.gateway.spot_notices import Notice

NOW = datetime(2030, 1, 2, 3, 4, 5, tzinfo=UTC)


@pytest.fixture
def cloud(monkeypatch: pytest.MonkeyPatch) -> Iterator[Cloud]:
    monkeypatch.setattr(spot_watch, "POLL_INTERVAL_S", 0.01)
    monkeypatch.setenv("http_proxy", "http://127.0.0.1:1")  # a proxy cannot reach this machine's metadata
    monkeypatch.delenv("no_proxy", raising=False)
    spot_watch._azure_name.cache_clear()
    cloud = Cloud()
    yield cloud
    cloud.close()


def heard(cloud: Cloud, kind: str, count: int = 1) -> list[Notice]:
    got: list[Notice] = []

    async def main() -> None:
        watching = asyncio.ensure_future(spot_watch.watch(kind, cloud.url, got.append))
        async with asyncio.timeout(20):
            while len(got) < count:
                await asyncio.sleep(0.01)
        await asyncio.sleep(0.1)
        watching.cancel()

    run_with_io(main())
    assert len(got) == count, "a notice is told once"
    return got


def test_aws_termination_and_rebalance_notices_are_reported(cloud: Cloud) -> None:
    token = ("X-aws-ec2-metadata-token", "secret")
    at = datetime.now(UTC) + timedelta(seconds=120)
    cloud.items = {
        "PUT /latest/api/token": (("X-aws-ec2-metadata-token-ttl-seconds", "60"), "secret"),
        "GET /latest/meta-data/spot/instance-action": (
            token,
            json.dumps({"action": "terminate", "time": f"{at:%Y-%m-%dT%H:%M:%SZ}"}),
        ),
    }
    (notice,) = heard(cloud, "aws")
    assert notice.why == "AWS is to terminate the machine"
    assert notice.seconds is not None and 60 < notice.seconds <= 120
    del cloud.items["GET /latest/meta-data/spot/instance-action"]
    cloud.items["GET /latest/meta-data/events/recommendations/rebalance"] = (token, '{"noticeTime": "x"}')
    assert heard(cloud, "aws") == [Notice("AWS may soon take the machine back", None)]


def test_google_preemption_notice_is_reported(cloud: Cloud) -> None:
    cloud.items = {"GET /computeMetadata/v1/instance/preempted": (("Metadata-Flavor", "Google"), "TRUE")}
    assert heard(cloud, "google") == [Notice("Google takes the machine back", 30.0)]


def test_azure_preemption_notice_is_reported(cloud: Cloud) -> None:
    header = ("Metadata", "true")
    event = {"EventType": "Preempt", "Resources": ["other", "me"], "NotBefore": ""}
    cloud.items = {
        "GET /metadata/instance/compute/name?api-version=2021-02-01&format=text": (header, "me"),
        "GET /metadata/scheduledevents?api-version=2020-07-01": (header, json.dumps({"Events": [event]})),
    }
    assert heard(cloud, "azure") == [Notice("Azure is to preempt the machine", 0.0)]


@pytest.mark.io
async def test_azure_notice_is_imminent_only_near_its_time_and_can_be_withdrawn(cloud: Cloud) -> None:
    header, name = ("Metadata", "true"), "GET /metadata/instance/compute/name?api-version=2021-02-01&format=text"
    cloud.items = {name: (header, "me")}

    def announce(*seconds: float) -> None:
        times = [format_datetime(datetime.now(UTC) + timedelta(seconds=each), usegmt=True) for each in seconds]
        events = [{"EventType": "Redeploy", "Resources": ["me"], "NotBefore": at} for at in times]
        cloud.items["GET /metadata/scheduledevents?api-version=2020-07-01"] = (header, json.dumps({"Events": events}))

    async def main() -> list[Notice | None]:
        told: asyncio.Queue[Notice | None] = asyncio.Queue()
        watching, got = asyncio.ensure_future(spot_watch.watch("azure", cloud.url, told.put_nowait)), []
        for seconds in ([7 * 86400], [], [7 * 86400], [200]):
            announce(*seconds)
            got.append(await asyncio.wait_for(told.get(), 20))
            cloud.items.pop(name, None)  # the name is fetched only once
        watching.cancel()
        return got

    assert [notice and notice.is_imminent for notice in await main()] == [False, None, False, True]


def test_azure_events_for_other_machines_and_short_pauses_are_ignored() -> None:
    def event(kind: str, machine: str, seconds: float) -> dict[str, object]:
        at = format_datetime(NOW + timedelta(seconds=seconds), usegmt=True)
        return {"EventType": kind, "Resources": [machine], "NotBefore": at}

    others = [event("Preempt", "other", 30), event("Freeze", "me", 30)]
    assert control.of_azure(json.dumps({"Events": others}), "me", NOW) is None
    mine = [*others, event("Reboot", "me", 900), event("Terminate", "me", 300)]
    assert control.of_azure(json.dumps({"Events": mine}), "me", NOW) == Notice("Azure is to terminate the machine", 300)


@pytest.mark.parametrize("protocol", ["HTTP/1.0", "SSH-2.0"])
@pytest.mark.io
async def test_missing_metadata_service_is_logged_and_yields_no_notice(
    cloud: Cloud, caplog: pytest.LogCaptureFixture, protocol: str
) -> None:
    cloud.server.RequestHandlerClass.protocol_version = protocol
    assert control.of_aws(None, None, NOW) is None and control.of_google("FALSE") is None
    watching = asyncio.ensure_future(spot_watch.watch("google", cloud.url, lambda _: pytest.fail("a notice")))
    async with asyncio.timeout(20):
        while "does not respond as google does" not in caplog.text:
            await asyncio.sleep(0.01)
    watching.cancel()
