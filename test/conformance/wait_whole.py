#!/usr/bin/env python3
"""Wait until a system has fully recovered: the recover command of the conformance run.

wait_whole.py [--url URL]                 SGLang-Kevlar: all groups ready
wait_whole.py [--url URL] --gather        the same, then flush the cache and route all requests to the first group
wait_whole.py [--url URL] --workers FILE  a router: all its workers respond, and it reports them as healthy

--gather needs a server or router with --admin-key-optional.
"""

from __future__ import annotations

import argparse
import contextlib
import functools
import json
import os
import sys
import time
from collections.abc import Callable
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import Request, urlopen


def get(url: str) -> bytes:
    with urlopen(url, timeout=20) as response:
        return response.read()


def groups_ready(url: str) -> bool:
    get(f"{url}/health")
    return all(group["state"] == "ready" for group in json.loads(get(f"{url}/kevlar/status"))["groups"])


def order(url: str, command: str) -> None:
    """POST a control request. Raise OSError if it fails."""
    with urlopen(Request(url + command, method="POST"), timeout=20):
        pass


def gather(url: str, is_ready: Callable[[str], bool]) -> bool:
    """Flush the cache and drain all groups but the first. `kill_busiest.py --gather` undrains them."""
    others = json.loads(get(f"{url}/kevlar/status"))["groups"][1:]
    for group in others:
        order(url, f"/kevlar/groups/{group['id']}/undrain")
    if not is_ready(url):
        return False
    order(url, "/flush_cache?timeout=10")
    for group in others:
        order(url, f"/kevlar/groups/{group['id']}/drain")
    return True


def healthy_workers(url: str) -> int:
    """Return the number of healthy workers that sglang-router, smg or NVIDIA Dynamo reports."""
    try:
        return sum(worker["is_healthy"] for worker in json.loads(get(f"{url}/workers"))["workers"])
    except HTTPError:
        instances = json.loads(get(f"{url}/health"))["instances"]
        return sum(instance["endpoint"] == "generate" for instance in instances)


def workers_ready(url: str, file: Path) -> bool:
    workers = json.loads(file.read_text())
    for worker in workers:
        get(worker["url"] + "/health")
    # The file is read again below, because a worker may have been restarted during these checks.
    try:
        healthy = len(workers) if groups_ready(url) else 0
    except HTTPError:  # a third-party router
        healthy = healthy_workers(url)
    return workers == json.loads(file.read_text()) and healthy >= len(workers)


def main() -> str | None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--url", default=os.environ.get("KEVLAR_FAULT_URL", "http://127.0.0.1:30000"))
    parser.add_argument("--workers", type=Path)
    parser.add_argument("--gather", action="store_true")
    parser.add_argument("--timeout", type=float, default=400.0)
    args = parser.parse_args()
    is_ready = functools.partial(workers_ready, file=args.workers) if args.workers else groups_ready
    deadline = time.monotonic() + args.timeout
    while time.monotonic() < deadline:
        with contextlib.suppress(OSError, ValueError, KeyError):
            if gather(args.url, is_ready) if args.gather else is_ready(args.url):
                return None
        time.sleep(0.3)
    return "not whole in time"


if __name__ == "__main__":
    sys.exit(main())
