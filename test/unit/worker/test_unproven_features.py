"""A feature that needs a proof and has none runs only on an operator's order."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from sglang_kevlar.config.plan import KevlarArgs, Paths
from sglang_kevlar.core.feature_switches import PENDING, Switch
from sglang_kevlar.runtime.switch_files import SwitchFiles
from sglang_kevlar.upstream import contract
from sglang_kevlar.worker import switches as rank_switches

FEATURE = "kv-promotion"
INCONCLUSIVE = Switch("on", reason="was not proven")


@pytest.fixture
def restart(tmp_path, monkeypatch):
    monkeypatch.setattr(rank_switches, "gather_from_ranks", lambda value: [value])
    monkeypatch.setattr(contract, "set_switched_off", lambda _: None)
    paths, plan = Paths(str(tmp_path)), SimpleNamespace(kevlar=KevlarArgs())

    def start(left: Switch | None = None) -> rank_switches.RankSwitches:
        """``left``: by the previous epoch."""
        if left is not None:
            SwitchFiles(paths, 0).write(FEATURE, left)
        incarnation = SimpleNamespace(paths=paths, plan=plan, group=0, epoch=1, afresh=True, ahead=False)
        switches = rank_switches.RankSwitches(incarnation)
        switches.load()
        return switches

    return start


@pytest.mark.parametrize("left", [None, Switch("pending", "safe mode")], ids=["first start", "automatic recheck"])
@pytest.mark.parametrize("verdict", [None, INCONCLUSIVE], ids=["no check", "inconclusive"])
def test_without_an_operator_only_a_passed_check_keeps_the_feature_on(restart, left, verdict):
    switches = restart(left)
    if verdict is not None:
        switches.set(FEATURE, verdict)
    switch = switches.verdict_without_proof(FEATURE)
    assert (switch.state, switch.cause) == ("off", "inconclusive")
    switches.set(FEATURE, Switch("on"))
    assert switches.verdict_without_proof(FEATURE) is None


def test_an_operators_order_outlasts_restarts_and_ends_when_the_feature_is_switched_off(restart):
    restart(PENDING).set(FEATURE, INCONCLUSIVE)
    assert restart().verdict_without_proof(FEATURE) is None
    restart().set(FEATURE, Switch("off", "crash"))
    assert restart(Switch("pending", "crash")).verdict_without_proof(FEATURE).is_off
