"""HOST:PORT is read and written in one way."""

from __future__ import annotations

import pytest

from sglang_kevlar.config.addresses import join_address, split_address


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [("enP2s0:5", "enP2s0", 5), ("*:0", "*", 0), ("[::1]:5", "::1", 5), ("[fe80::1%Eth0]:5", "fe80::1%Eth0", 5)],
)
def test_an_address_is_split_and_joined_again(text: str, host: str, port: int) -> None:
    assert split_address(text) == (host, port)
    assert join_address(host, port) == text


def test_a_host_with_brackets_gets_no_more() -> None:
    assert join_address("[::1]", 5) == "[::1]:5"


@pytest.mark.parametrize(
    "text",
    ["", "host", ":5", "host:", "host:x", "host:70000", "host:-1", "http://h:1", "me@h:1", "h:1/x", "h:1\n", "[::1:5"],
)
def test_anything_else_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="must be HOST:PORT, got"):
        split_address(text)


def test_a_pods_ipv6_address_needs_no_brackets() -> None:
    assert split_address("fd00::1:7000") == ("fd00::1", 7000)
