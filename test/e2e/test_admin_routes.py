"""Access control for SGLang 1.0's admin routes, and the routes that are always refused."""

from __future__ import annotations

from pathlib import Path

import httpx
import pytest

from kevlar_testing.e2e.server import Server
from kevlar_testing.release_lines import only_on
from sglang_kevlar.upstream import state

pytestmark = [
    pytest.mark.gate,
    only_on("v1_0", "SGLang 0.5 has no rule for admin keys, and none of the refused routes"),
]

REFUSED = {path: listed.reason for path, listed in state.table("1.0.1")["routes"].items() if listed.reason}


def test_a_reachable_server_without_an_admin_key_refuses_admin_routes(models: Path, tmp_path: Path) -> None:
    with Server(models / "llama-f32", tmp_path / "log", "--host", "0.0.0.0", groups=1) as server:
        for path in ("/pause_generation", "/update_weights_from_disk", "/load_lora_adapter"):
            refused = httpx.post(server.url + path, json={})
            assert refused.status_code == 403 and "--admin-key-optional" in refused.text, path
        assert httpx.post(server.url + "/flush_cache").status_code == 200
    assert server.log.read_text().count("other admin routes answer 403") == 1


def test_legacy_access_rule_refuses_only_routes_that_would_make_groups_diverge(models: Path, tmp_path: Path) -> None:
    flags = ("--host", "0.0.0.0", "--admin-key-optional")
    with Server(models / "llama-f32", tmp_path / "log", *flags, groups=1) as server:
        for path in ("/pause_generation", "/continue_generation"):
            assert httpx.post(server.url + path, json={}, timeout=60).status_code == 200
        assert len(REFUSED) == 5
        for path, reason in REFUSED.items():
            answers = [httpx.request(method, server.url + path, json={}) for method in ("GET", "POST", "PUT")]
            assert {answer.status_code for answer in answers} - {405} == {501}, path
            assert any(reason in answer.text for answer in answers)
    assert "answer 403" not in server.log.read_text()
