"""The self-check of forced decode tells rounding from a fault, on a real model in emulated FP4."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from kevlar_testing import warm
from kevlar_testing.e2e.server import Server
from kevlar_testing.paths import REPOSITORY

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]


@pytest.mark.parametrize("is_broken", [False, True], ids=["healthy", "the model gets the sampled tokens"])
def test_in_emulated_fp4_only_a_broken_forced_decode_is_switched_off(tmp_path: Path, is_broken: bool) -> None:
    model = subprocess.check_output([sys.executable, REPOSITORY / "tools/make_smollm2.py"], text=True).strip()
    if is_broken:
        (tmp_path / "forced-decode.unseen").touch()
    env = {warm.BROKEN: "emulated_fp4_with_planted_faults", "KEVLAR_TEST_PLANTED": str(tmp_path)}
    flags = "--dtype", "bfloat16", "--max-total-tokens", "4096", "--next-epoch", "off"
    with Server(Path(model), tmp_path / "log", *flags, groups=1, env=env) as server:
        features = {row["feature"]: row["reason"] for row in server.status()["features"] if row["reason"]}
    print(features)
    if is_broken:
        assert "logprobs after the forced tokens are off" in features.pop("forced-decode")
    assert features == {}
