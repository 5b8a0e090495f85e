"""The flags of a feature whose package is not installed."""

from __future__ import annotations

from typing import Any

import pytest

from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.features import preparation
from sglang_kevlar.runtime.launcher.plugins import LaunchRequest


@pytest.fixture(autouse=True)
def no_feature_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preparation, "is_installed", lambda package: False)


def completed(argv: list[str], **flags: Any) -> KevlarArgs:
    (plugin,) = preparation.plugins()
    return plugin.complete_flags(KevlarArgs(**flags), LaunchRequest(Paths("/run"), argv, None, ()))


def test_features_that_are_on_by_default_are_switched_off() -> None:
    kevlar = completed(["--nnodes", "1"], shadow_memory=0.0, reform="off")
    assert kevlar == completed([], reform="off")
    assert (kevlar.keep_kv, kevlar.shadow_memory, kevlar.trainer_members) == ("off", 0, "off")


@pytest.mark.parametrize(
    ("argv", "flags", "flag", "package"),
    [
        ([], {"keep_kv": "on"}, "--keep-kv", "kv"),
        ([], {"shadow_memory": 1.0}, "--shadow-memory", "kv"),
        ([], {"published_weights": "/weights"}, "--published-weights", "weights"),
        ([], {"listen": "127.0.0.1:1"}, "--listen", "cluster"),
        (["--nnodes=2"], {}, "--nnodes", "cluster"),
        (["--tokenizer-worker-num", "2"], {}, "--tokenizer-worker-num", "streams"),
        ([], {"worker_urls": ("http://127.0.0.1:1",)}, "--worker-urls", "router"),
        ([], {"worker_groups": 0}, "--worker-groups 0", "router"),
        ([], {"spare_ranks": 1}, "--spare-ranks", "rank_reuse"),
        ([], {"allow_chaos": True}, "--allow-chaos", "chaos"),
    ],
)
def test_flag_of_an_absent_feature_is_refused_and_names_the_package(
    argv: list[str], flags: dict[str, Any], flag: str, package: str
) -> None:
    with pytest.raises(LaunchRefusedError, match=f"^{flag}: needs the package sglang_kevlar.{package},"):
        completed(argv, **flags)
