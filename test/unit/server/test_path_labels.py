"""Clients cannot add values to the ``endpoint`` label of SGLang's HTTP metrics."""

from __future__ import annotations

from fastapi import FastAPI, Request

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.observability import http_request_metrics  # noqa: E402

from sglang_kevlar.server import path_labels  # noqa: E402


def test_unknown_paths_share_one_label_and_routes_keep_theirs(monkeypatch):
    monkeypatch.setattr(
        http_request_metrics, "_get_fastapi_request_path", http_request_metrics._get_fastapi_request_path
    )
    path_labels.install()
    app = FastAPI()
    app.add_api_route("/models/{name}", lambda name: name)

    def label(method: str, path: str) -> str:
        request = Request({"type": "http", "app": app, "method": method, "path": path, "headers": []})
        return http_request_metrics._get_fastapi_request_path(request)[0]

    assert label("GET", "/models/a") == "/models/{name}"
    assert {label("GET", "/a"), label("GET", "/b"), label("PUT", "/models/a")} == {path_labels.UNMATCHED}
