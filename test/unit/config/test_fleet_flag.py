"""--fleet and its environment variable."""

from __future__ import annotations

import pytest

from sglang_kevlar.config import cli
from sglang_kevlar.config.flag_table import FLEET_ENVIRONMENT, KevlarArgs, fleet_from_environment


@pytest.mark.parametrize(
    ("flags", "variable", "expected"),
    [
        ([], "", False),
        ([], "on", True),
        ([], ' "True"\r', True),
        ([], "off", False),
        (["--fleet", "on"], "off", True),
        (["--fleet=off"], "on", False),
    ],
)
def test_the_flag_overrides_the_variable(
    monkeypatch: pytest.MonkeyPatch, flags: list[str], variable: str, expected: bool
) -> None:
    monkeypatch.setenv(FLEET_ENVIRONMENT, variable)
    args, _ = cli.split_args(flags)
    assert args.in_fleet is expected


def test_a_router_is_not_one_of_the_fleet() -> None:
    assert not KevlarArgs(fleet="on", worker_groups=0).in_fleet


def test_an_unknown_value_of_the_variable_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv(FLEET_ENVIRONMENT, "maybe")
    with pytest.raises(ValueError, match="SGLANG_KEVLAR_FLEET: must be on or off, got 'maybe'"):
        fleet_from_environment()
