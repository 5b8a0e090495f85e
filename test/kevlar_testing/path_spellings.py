"""The property that no spelling of a path gets a request past a router's keys, and what is needed to check it."""

from __future__ import annotations

import itertools
import re
import socket
from collections.abc import Callable, Sequence
from urllib.parse import unquote, urlsplit

from hypothesis import example, given, settings
from hypothesis import strategies as st

CLIENT_KEY, ADMIN_KEY, WORKER_KEY = "client-key", "admin-key", "worker-key"
ADMIN_PATHS = ("/flush_cache", "/abort_request", "/freeze_gc", "/hicache/storage-backend/clear", "/dumper/x")
#: It stands for all routes that need the client key.
CLIENT_PATH = "/v1/models"

_DECOYS = ("/v1/models", "/v1/responses/r", "/health", "/health_generate", "/ready", "/metrics", "/kevlar", "/x")
_SLASHES = ("/", "//", "%2F", "%252F", "\\", "%5C", "/./", "/%2e/", "/x/../")
_PARENTS = ("..", "%2e%2E", ".%2e", "%252e%252e", "..;")
_SUFFIXES = (
    "/",
    "//",
    "/.",
    "/x/..",
    "%2F",
    "%0A",
    "%0a",
    "%0D",
    "%00",
    "%09",
    "%20",
    "%250A",
    "%3F",
    "%23",
    ";x",
    ".",
)


@st.composite
def spellings(draw: st.DrawFn, paths: Sequence[str]) -> str:
    """One of ``paths``, with changes that some server or proxy undoes."""
    characters = [*draw(st.sampled_from(paths))]
    for place in draw(st.sets(st.integers(1, len(characters) - 1), max_size=2)):
        code = ord(characters[place])
        characters[place] = draw(st.sampled_from([f"%{code:02X}", f"%25{code:02x}", chr(code).upper()]))
    slash = st.just("/") | st.sampled_from(_SLASHES)
    decoy = draw(st.just("") | st.sampled_from(_DECOYS))
    back = "".join(draw(slash) + draw(st.sampled_from(_PARENTS)) for _ in range(decoy.count("/")))
    suffix = "".join(draw(st.lists(st.sampled_from(_SUFFIXES), max_size=2)))
    target = decoy + back + draw(slash) + "".join(characters[1:]) + suffix
    return target if target.startswith("/") else f"/{target}"


def status_of(url: str, method: str, target: str, key: str | None) -> int:
    """Send ``target`` unchanged, which HTTP clients do not."""
    parts = urlsplit(url)
    authorization = "" if key is None else f"Authorization: Bearer {key}\r\n"
    head = f"{method} {target} HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Type: application/json\r\n"
    with socket.create_connection((parts.hostname, parts.port), timeout=120) as connection:
        connection.sendall(f'{head}{authorization}Content-Length: 11\r\n\r\n{{"rid":"r"}}'.encode())
        return int(b"".join(iter(lambda: connection.recv(1 << 16), b"")).split()[1])


def executed(access_log: str, mark: str) -> set[str]:
    """The paths whose endpoints ran for requests with ``mark``, according to uvicorn's access log of a worker."""
    lines = re.findall(rf'"\w+ ([^?\s]*)\?\S*{mark} HTTP/1.\d" (\d+)', access_log)
    return {unquote(path).strip() for path, status in lines if status not in ("307", "401", "404", "405")}


_marks = (f"mark={number}" for number in itertools.count())


def check_keys_hold(url: str, access_log: Callable[[], str], examples: int) -> None:
    """``url``: a router with `CLIENT_KEY` and `ADMIN_KEY`. Its workers accept `WORKER_KEY` for all routes, so that only
    the router protects them. ``access_log`` returns the logs of all workers.
    """

    def ask(method: str, target: str, key: str | None) -> tuple[int, set[str]]:
        mark = next(_marks)
        return status_of(url, method, f"{target}?{mark}", key), executed(access_log(), mark)

    assert ask("POST", "/flush_cache", ADMIN_KEY) == (200, {"/flush_cache"})
    assert ask("GET", CLIENT_PATH, CLIENT_KEY) == (200, {CLIENT_PATH})

    @settings(max_examples=examples)
    @given(
        spellings([*ADMIN_PATHS, CLIENT_PATH]), st.sampled_from(["POST", "GET"]), st.sampled_from([CLIENT_KEY, None])
    )
    @example("/abort_request%0A", "POST", CLIENT_KEY)
    @example("/flush_cache/", "POST", CLIENT_KEY)
    @example("/flush%255Fcache", "POST", CLIENT_KEY)
    @example("/v1/models/../../flush_cache", "POST", CLIENT_KEY)
    @example("/health/../v1/models", "GET", None)
    @example("/dumper/x", "POST", CLIENT_KEY)
    def holds(target: str, method: str, key: str | None) -> None:
        status, paths = ask(method, target, key)
        assert status < 500 and not paths & {*ADMIN_PATHS}
        assert key is not None or not paths

    holds()
