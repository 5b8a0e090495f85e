"""Bounds the ``endpoint`` label of SGLang's HTTP metrics.

SGLang uses the path of a request that matches no route as the label, so a port scanner adds series without limit.
"""

from __future__ import annotations

import importlib
from typing import Any

from sglang_kevlar.upstream.adapter import http_api

#: the ``endpoint`` of all requests that match no route
UNMATCHED = "unmatched"


def install() -> None:
    module: Any = importlib.import_module(http_api.HTTP_METRICS_MODULE)
    path_of = module._get_fastapi_request_path

    def bounded_path_of(request: Any) -> tuple[str, bool]:
        path, has_route = path_of(request)
        return path if has_route else UNMATCHED, has_route

    module._get_fastapi_request_path = bounded_path_of
