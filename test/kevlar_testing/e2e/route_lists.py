"""Lists the routes of an HTTP application, including those that /openapi.json hides."""

from __future__ import annotations

import json
import os
from pathlib import Path

from sglang_kevlar.http_common import access

#: names the file to which a forked frontend writes its routes
VARIABLE = "KEVLAR_TEST_ROUTES"


def routes_of(app) -> set[tuple[str, str]]:
    """Each method and path. A mounted application and a WebSocket count as a GET."""
    found = set()
    for route in app.routes:
        if included := getattr(route, "original_router", None):
            found |= routes_of(included)
        else:
            found |= {(method, route.path) for method in getattr(route, "methods", None) or ["GET"]}
    return found


def install() -> None:
    install_check = access.install

    def list_and_install(app, keys) -> None:
        Path(os.environ[VARIABLE]).write_text(json.dumps(sorted(routes_of(app))))
        install_check(app, keys)

    access.install = list_and_install


def read(file: Path) -> set[tuple[str, str]]:
    return {tuple(route) for route in json.loads(file.read_text())}
