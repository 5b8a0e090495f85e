"""``python -m sglang_kevlar.cluster.serving --frontend URL[,URL...] --name NAME``: check that a worker group serves.

This is the readiness probe for groups, which have no HTTP port of their own. It queries the status of all frontends. It
exits with 0 if at least one frontend routes requests to the group and every responding frontend knows the group.
Otherwise it prints the reason and exits with 1. So a rollout keeps the old groups for as long as any frontend rejects
the new ones. If the server has --api-key, set SGLANG_KEVLAR_API_KEY to that key.
"""

from __future__ import annotations

import argparse
import json
import socket
import sys
import urllib.request
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPException
from typing import Any
from urllib.parse import urlsplit

from sglang_kevlar.config import api_keys
from sglang_kevlar.runtime.processes.port_probe import open_url

#: States in which a group receives requests. A suspect group receives them only if there is no better group.
_SERVING = ("ready", "suspect")
_MAX_BYTES = 16 * 1024 * 1024


class Lacking(Exception):
    """A frontend responds, but does not know the group."""


def problem(frontend: str, name: str, timeout: float) -> str | None:
    """Why the group does not serve for this frontend; None if it does. Raises Lacking."""
    request = urllib.request.Request(f"{frontend.rstrip('/')}/kevlar/status")
    if key := api_keys.from_environment("api_key"):
        request.add_header("Authorization", f"Bearer {key}")
    try:
        with open_url(request, timeout, by_proxy=False) as response:
            groups = json.loads(response.read(_MAX_BYTES))["groups"]
        state = next((group["state"] for group in groups if group.get("name") == name), None)
    except (OSError, HTTPException, ValueError, LookupError, TypeError, AttributeError) as error:
        return f"{frontend}: {type(error).__name__}: {error}"
    if state is None:
        raise Lacking(f"{frontend}: has no group named {name}")
    return None if state in _SERVING else f"{frontend}: {name} is {state}"


def urls_of(url: str) -> list[str]:
    """One URL for each address that the host name resolves to. HTTPS URLs keep the name, which certificates need."""
    parts = urlsplit(url)
    if parts.scheme != "http" or parts.hostname is None:
        return [url]
    found: Any
    try:
        found = socket.getaddrinfo(parts.hostname, parts.port or 80, socket.AF_INET, socket.SOCK_STREAM)
    except OSError:
        return [url]  # the request will report the error
    return [f"http://{at[0]}:{at[1]}{parts.path}" for at in (each[-1] for each in found)]


def main(argv: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m sglang_kevlar.cluster.serving", description=__doc__)
    parser.add_argument(
        "--frontend",
        required=True,
        metavar="URL[,URL...]",
        help="Frontends to query. The name of a headless Service resolves to all of its pods.",
    )
    parser.add_argument("--name", required=True, help="The group's --name.")
    parser.add_argument(
        "--timeout", type=float, default=2.0, metavar="SECONDS", help="Timeout for each frontend. Default: 2."
    )
    args = parser.parse_args(argv)
    frontends = [url for each in args.frontend.split(",") for url in urls_of(each)]
    with ThreadPoolExecutor(len(frontends)) as pool:
        queries = [pool.submit(problem, frontend, args.name, args.timeout) for frontend in frontends]
    lacking = [str(each.exception()) for each in queries if each.exception() is not None]
    problems = [each.result() for each in queries if each.exception() is None]
    if None in problems and not lacking:
        return 0
    print("\n".join([*lacking, *filter(None, problems)]), file=sys.stderr)
    return 1


if __name__ == "__main__":
    raise SystemExit(main(sys.argv[1:]))
