"""What `upstream.state` says about each of SGLang's routes at a restart is what the update log does.

test/unit/upstream/test_contract.py fails for a route without a row.
"""

from __future__ import annotations

from typing import Any
from unittest.mock import MagicMock

import pytest

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from fastapi.routing import APIRoute  # noqa: E402
from sglang.srt.entrypoints.http_server import app  # noqa: E402
from sglang.srt.managers import io_struct  # noqa: E402

from sglang_kevlar.upstream import state  # noqa: E402
from sglang_kevlar.upstream.releases import tested_version as installed_release  # noqa: E402
from sglang_kevlar.weights.update_log import UpdateLog  # noqa: E402

#: These take no message as their body. test_control_requests.py replays them.
CORPUS_ROUTES = {"/add_external_corpus", "/remove_external_corpus"}
HANDLINGS = {path: listed.handling for path, listed in state.table(installed_release())["routes"].items()}


def messages_by_route() -> dict[str, type]:
    bodies = {
        route.path: body.field_info.annotation
        for route in app.routes
        if isinstance(route, APIRoute) and HANDLINGS.get(route.path, "refused") != "refused"
        for body in route.dependant.body_params
    }
    return {path: kind for path, kind in bodies.items() if getattr(kind, "__module__", "") == io_struct.__name__}


def what_a_restart_does(kind: type) -> str | None:
    log = UpdateLog(frozenset())
    log.record(io_struct.ReleaseMemoryOccupationReqInput(tags=["weights"]))
    message: Any = MagicMock(spec=kind, tags=None, model_path="/gone", load_format=None, server_args={})
    if not log.is_change(message):
        return None
    log.record(message)
    return "replayed" if log.not_replayable is None else "copied"


@pytest.mark.parametrize(("path", "kind"), messages_by_route().items())
def test_a_route_is_replayed_or_copied_exactly_if_the_table_says_so(path: str, kind: type) -> None:
    listed = HANDLINGS[path] if HANDLINGS[path] in ("replayed", "copied") else None
    assert what_a_restart_does(kind) == listed


def test_every_replayed_or_copied_route_is_compared() -> None:
    listed = {path for path, handling in HANDLINGS.items() if handling in ("replayed", "copied")}
    assert listed - messages_by_route().keys() <= CORPUS_ROUTES
