"""A setting that no longer exists is dropped with a warning, from a --config file and from a command line."""

from __future__ import annotations

from pathlib import Path

import pytest

from sglang_kevlar.cluster import join_config
from sglang_kevlar.config import cli, deleted_settings, feature_names, flag_errors, given_flags
from sglang_kevlar.config.deleted_settings import DELETED
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.feature_switches import SWITCHABLE
from sglang_kevlar.router.relay.standalone import flags as relay_flags
from sglang_kevlar.upstream import contract

pytestmark = pytest.mark.gate
each_setting = pytest.mark.parametrize("setting", DELETED)


@pytest.fixture(autouse=True)
def _warns_again() -> None:
    deleted_settings._warn.cache_clear()


def assert_warned_once(setting: str, capsys: pytest.CaptureFixture[str]) -> None:
    (warning,) = capsys.readouterr().err.splitlines()
    assert setting.split()[0] in warning and DELETED[setting] in warning


@each_setting
def test_config_file_with_a_deleted_setting_opens(setting: str, tmp_path: Path, capsys):
    key, _, value = setting.removeprefix("--").partition(" ")
    file = tmp_path / "server.yaml"
    file.write_text(f"model-path: org/model\n{key}: {value or 'true'}\nlease: 7\n")
    argv = ["--config", str(file)]
    for _ in range(2):
        args, theirs = cli.split_args(argv, given_flags.in_file(argv))
    flag_errors.exit_on_mistake(theirs)
    assert args == KevlarArgs(lease=7)
    assert_warned_once(setting, capsys)


@each_setting
def test_server_starts_with_a_deleted_setting_from_helm_values(setting: str, capsys):
    argv = [*setting.split(), "--tp-size", "2", "--lease", "7"]
    assert cli.split_args(argv) == (KevlarArgs(lease=7), ["--tp-size", "2"])
    assert_warned_once(setting, capsys)


@pytest.mark.parametrize("setting", [each for each in DELETED if not each.startswith("--on-corruption")])
def test_worker_group_starts_with_a_deleted_setting(setting: str, capsys):
    flags, theirs = join_config.split_args([*setting.split(), "--join", "127.0.0.1:31000"])
    assert flags.settings({}) == KevlarArgs(worker_groups=1) and not theirs
    assert_warned_once(setting, capsys)


@each_setting
def test_router_starts_with_a_deleted_setting(setting: str, capsys):
    assert relay_flags.parse([*setting.split(), "--worker-groups", "0"]).kevlar == KevlarArgs(worker_groups=0)
    assert_warned_once(setting, capsys)


def test_other_values_of_a_flag_with_a_deleted_one_still_count():
    assert cli.split_args(["--on-corruption=discard"])[0] == KevlarArgs()
    assert cli.split_args(["--on-corruption", "report"])[0] == KevlarArgs(on_corruption="report")


def test_other_features_stay_disabled_beside_a_deleted_one():
    args, _ = cli.split_args(["--disable-features", "reset", "HUB_PINS", "kv-audit"])
    assert args.disable_features == ("reset", "kv-audit")


def test_only_optional_features_can_be_disabled_and_all_that_ctl_switches():
    assert set(SWITCHABLE) <= feature_names.REASONS.keys() <= contract.OPTIONAL.keys()
