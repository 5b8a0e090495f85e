"""A server without the package of a feature: what it imports, and what becomes of the feature's flags."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import pytest

from kevlar_testing.fakes.frontend_fakes import plan
from kevlar_testing.packages import FEATURES
from sglang_kevlar.config import keys
from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.features import frontend, is_installed, preparation
from sglang_kevlar.runtime.launcher.plugins import LaunchRequest


@pytest.fixture
def no_feature_installed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(preparation, "is_installed", lambda package: False)


def completed(argv: list[str], **flags: Any) -> KevlarArgs:
    (plugin,) = preparation.plugins(KevlarArgs(**flags))
    return plugin.complete_flags(KevlarArgs(**flags), LaunchRequest(Paths("/run"), argv, None, ()))


@pytest.mark.usefixtures("no_feature_installed")
def test_features_that_are_on_by_default_are_switched_off() -> None:
    kevlar = completed(["--nnodes", "1"], shadow_memory=0.0, reform="off")
    assert kevlar == completed([], reform="off")
    assert (kevlar.keep_kv, kevlar.shadow_memory, kevlar.trainer_members) == ("off", 0, "off")


@pytest.mark.usefixtures("no_feature_installed")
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


def hide(monkeypatch: pytest.MonkeyPatch, package: str) -> None:
    """Make every import of the package fail, also of its modules that are loaded already."""
    name = f"sglang_kevlar.{package}"
    for module in [name, *(each for each in sys.modules if each.startswith(f"{name}."))]:
        monkeypatch.setitem(sys.modules, module, None)


def packages_of_plugins(kevlar: KevlarArgs, run_dir: Path) -> set[str]:
    plugins = [*preparation.plugins(kevlar), *frontend.plugins(plan(kevlar), Paths(str(run_dir)))]
    return {type(plugin).__module__.split(".")[1] for plugin in plugins}


def test_a_server_without_siblings_writes_records_if_it_has_a_cluster_key(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def writes_records(**flags: Any) -> bool:
        plugins = frontend.plugins(plan(KevlarArgs(**flags)), Paths(str(tmp_path)))
        return any(type(plugin).__name__ == "CarriedRecordsPlugin" for plugin in plugins)

    monkeypatch.delenv(keys.ENVIRONMENT, raising=False)
    assert not writes_records()
    monkeypatch.setenv(keys.ENVIRONMENT, keys.generate())
    assert writes_records()
    assert not writes_records(worker_groups=0, worker_urls=("http://127.0.0.1:1",))


def test_a_server_without_external_workers_imports_nothing_of_the_router(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    hide(monkeypatch, "router")
    for wiring in (preparation, frontend):
        monkeypatch.setattr(wiring, "is_installed", lambda package: True)
    assert "kv" in packages_of_plugins(KevlarArgs(), tmp_path)
    with pytest.raises(ImportError):
        packages_of_plugins(KevlarArgs(worker_urls=("http://127.0.0.1:1",)), tmp_path)


@pytest.mark.parametrize("deleted", FEATURES)
def test_a_deleted_package_takes_along_the_features_that_need_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, deleted: str
) -> None:
    hide(monkeypatch, deleted)
    assert all(map(is_installed, packages_of_plugins(KevlarArgs(), tmp_path)))


def test_flag_of_a_feature_that_needs_a_deleted_one_names_the_deleted_package(monkeypatch: pytest.MonkeyPatch) -> None:
    hide(monkeypatch, "cluster")
    request = LaunchRequest(Paths("/run"), ["--tokenizer-worker-num", "2"], None, ())
    absent_features = preparation.plugins(KevlarArgs())[0]
    with pytest.raises(LaunchRefusedError, match=r"^--tokenizer-worker-num: needs the package sglang_kevlar\.cluster,"):
        absent_features.complete_flags(KevlarArgs(), request)
