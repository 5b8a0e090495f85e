"""Bounds the ``endpoint`` label of SGLang's HTTP metrics.

SGLang uses the path of a request that matches no route as the label, so a port scanner adds series without limit.
"""

from __future__ import annotations

from typing import Any

#: the ``endpoint`` of all requests that match no route
UNMATCHED = "unmatched"


def install() -> None:
    from sglang.srt.observability import http_request_metrics  # its seam is optional

    path_of = http_request_metrics._get_fastapi_request_path

    def bounded_path_of(request: Any) -> tuple[str, bool]:
        path, has_route = path_of(request)
        return path if has_route else UNMATCHED, has_route

    http_request_metrics._get_fastapi_request_path = bounded_path_of
