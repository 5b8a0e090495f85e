"""SGLang 1.0's rule for admin keys applies to a server that other hosts can reach."""

from __future__ import annotations

import pytest

from sglang_kevlar.frontend import admin_key
from sglang_kevlar.protocol.launch import KevlarArgs


@pytest.mark.parametrize(
    ("host", "flags", "required"),
    [
        ("127.0.0.1", {}, False),
        ("localhost", {}, False),
        ("::1", {}, False),
        ("[::1]", {}, False),
        ("0.0.0.0", {}, True),
        ("::", {}, True),
        ("", {}, True),
        ("serving.example", {}, True),
        ("0.0.0.0", {"admin_key_optional": True}, False),
        ("127.0.0.1", {"admin_port": 1, "admin_host": "0.0.0.0"}, True),
        ("127.0.0.1", {"admin_port": 1, "admin_host": "127.0.0.1"}, False),
    ],
)
def test_when_admin_routes_need_a_key(host, flags, required):
    assert admin_key.is_required(host, KevlarArgs(**flags)) is required
