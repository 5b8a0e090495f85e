"""Polls a cloud's instance metadata for notices that the machine is about to be reclaimed (--cloud-notices)."""

from __future__ import annotations

import asyncio
import functools
import logging
import urllib.error
import urllib.request
from collections.abc import Callable
from datetime import UTC, datetime
from http.client import HTTPException

from sglang_kevlar.cluster.gateway import spot_notices
from sglang_kevlar.cluster.gateway.spot_notices import Notice
from sglang_kevlar.core import clock
from sglang_kevlar.observability.rare_log import RareLog
from sglang_kevlar.runtime.processes.port_probe import open_url

logger = logging.getLogger(__name__)

#: Two of the clouds give only 30 s of notice, so little of that should pass between two polls.
POLL_INTERVAL_S = 2.0
REQUEST_TIMEOUT_S = 2.0
#: Azure enables scheduled events at the first request, and does not respond until that is done.
AZURE_FIRST_ANSWER_S = 120.0
_MAX_RESPONSE_BYTES = 1 << 20
#: the lifetime of AWS's token in seconds; each poll fetches a new one
_TOKEN = {"X-aws-ec2-metadata-token-ttl-seconds": "60"}
_AZURE = {"Metadata": "true"}


def _get(url: str, headers: dict[str, str], method: str = "GET") -> str | None:
    """None if there is no such item."""
    request = urllib.request.Request(url, headers=headers, method=method)
    try:
        with open_url(request, REQUEST_TIMEOUT_S, by_proxy=False) as response:
            text: str = response.read(_MAX_RESPONSE_BYTES).decode()
            return text.strip()
    except urllib.error.HTTPError as error:
        if error.code == 404:
            return None
        raise


def _aws(url: str) -> Notice | None:
    headers = {"X-aws-ec2-metadata-token": _get(f"{url}/latest/api/token", _TOKEN, "PUT") or ""}
    action = _get(f"{url}/latest/meta-data/spot/instance-action", headers)
    recommendation = _get(f"{url}/latest/meta-data/events/recommendations/rebalance", headers)
    return spot_notices.of_aws(action, recommendation, datetime.now(UTC))


def _google(url: str) -> Notice | None:
    preempted = _get(f"{url}/computeMetadata/v1/instance/preempted", {"Metadata-Flavor": "Google"})
    return spot_notices.of_google(preempted or "")


@functools.cache
def _azure_name(url: str) -> str:
    """Fetched once, because all groups of a machine together may send only five requests per second."""
    name = _get(f"{url}/metadata/instance/compute/name?api-version=2021-02-01&format=text", _AZURE)
    if name is None:
        raise LookupError("the machine has no name")
    return name


def _azure(url: str) -> Notice | None:
    name = _azure_name(url)
    events = _get(f"{url}/metadata/scheduledevents?api-version=2020-07-01", _AZURE)
    return spot_notices.of_azure(events or "", name, datetime.now(UTC))


CLOUDS: dict[str, Callable[[str], Notice | None]] = {"aws": _aws, "google": _google, "azure": _azure}


async def watch(cloud: str, url: str, on_notice: Callable[[Notice | None], None]) -> None:
    """Call ``on_notice`` with each new notice, and with None when it is withdrawn. A failed poll changes nothing."""
    log, reported = RareLog(logger), None
    quiet_until = clock.monotonic() + (AZURE_FIRST_ANSWER_S if cloud == "azure" else 0.0)
    while True:
        try:
            notice = await asyncio.to_thread(CLOUDS[cloud], url)
        except (OSError, HTTPException, ValueError, LookupError, TypeError) as error:
            if not (isinstance(error, TimeoutError) and clock.monotonic() < quiet_until):
                log("cloud", "--cloud-notices: %s does not respond as %s does: %s", url, cloud, error)
        else:
            kind = None if notice is None else (notice.why, notice.is_imminent)
            if kind != reported:
                if notice is None:
                    logger.warning("The cloud has withdrawn its notice")
                else:
                    logger.warning("%s%s", notice.why, "" if notice.seconds is None else f" in {notice.seconds:.0f} s")
                on_notice(notice)
            reported = kind
        await asyncio.sleep(POLL_INTERVAL_S)
