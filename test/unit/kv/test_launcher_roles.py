"""PD disaggregation: the launcher decides once, before startup, how KV gets from prefill to decode groups."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from kevlar_testing.fakes.frontend_fakes import plan
from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.kv import transport
from sglang_kevlar.kv.disaggregation import launch as roles
from sglang_kevlar.runtime.launcher.plugins import ResolvedLaunch

MOONCAKE = "--disaggregation-transfer-backend=mooncake"


class Args(SimpleNamespace):
    def __init__(self, **fields: Any) -> None:
        defaults = {
            "model_path": "m", "disaggregation_transfer_backend": "mooncake", "disable_radix_cache": False,
            "speculative_algorithm": None, "enable_hierarchical_cache": False, "enable_memory_saver": False,
            "enable_streaming_session": False, "enable_session_radix_cache": False,
        }  # fmt: skip
        super().__init__(**{**defaults, **fields})


def decided(
    *argv: str, device: bool = False, copies: bool = True, prefill: int = 1, others: bool = False, **fields: Any
) -> bool:
    args = Args(**fields)
    launch = msgspec.structs.replace(plan(KevlarArgs(worker_groups=2, prefill_groups=prefill)), on_device=device)
    resolved = ResolvedLaunch(
        None, args, args, list(argv), None, others, can_copy_kv=copies, why_no_more_groups="", why_no_kv_reuse=""
    )
    return roles.decided(launch, resolved).transfers_kv


@pytest.fixture(autouse=True)
def with_mooncake(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "require", lambda name: None)


def test_kv_transfer_is_used_only_on_a_device_or_if_requested() -> None:
    assert not decided()
    assert decided(device=True)
    assert decided(MOONCAKE) and decided(disaggregation_transfer_backend="mooncake_tcp")


def test_all_groups_of_a_launch_may_prefill_if_others_can_join() -> None:
    assert decided(device=True, prefill=2, others=True)
    with pytest.raises(LaunchRefusedError, match="leaves no group for decoding"):
        decided(device=True, prefill=2)
    with pytest.raises(LaunchRefusedError, match="leaves no group for decoding"):
        decided(device=True, prefill=3, others=True)


def test_groups_without_a_role_use_kv_transfer_if_it_is_requested_and_others_can_join() -> None:
    assert decided(MOONCAKE, prefill=0, others=True)
    assert not decided(MOONCAKE, prefill=0) and not decided(device=True, prefill=0, others=True)
    assert not decided(MOONCAKE, prefill=0, others=True, disable_radix_cache=True), "that is no reason to refuse them"


@pytest.mark.parametrize(
    ("fields", "why"),
    [
        ({"disaggregation_transfer_backend": "fake"}, "it sends nothing"),
        ({"disaggregation_transfer_backend": "nixl"}, "the Python package nixl is missing"),
        ({"disable_radix_cache": True}, "--disable-radix-cache"),
        ({"speculative_algorithm": "DFLASH"}, "--speculative-algorithm DFLASH"),
        ({"copies": False}, "spread"),
    ],
)
def test_an_impossible_transfer_is_refused_if_it_was_requested(
    fields: dict[str, Any], why: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(roles, "find_spec", lambda name: None)
    with pytest.raises(LaunchRefusedError, match=why):
        decided(MOONCAKE, **fields)
    if "disaggregation_transfer_backend" not in fields:
        assert not decided(device=True, **fields)


def test_the_error_says_how_to_install_mooncake(monkeypatch: pytest.MonkeyPatch) -> None:
    def missing(name: str) -> None:
        raise transport.TransportError("install it")

    monkeypatch.setattr(transport, "require", missing)
    with pytest.raises(LaunchRefusedError, match="install it"):
        decided(MOONCAKE)
    assert not decided(device=True)
