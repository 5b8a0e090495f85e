"""A file of the gate tier, with tests that other markers move to other tiers."""

import pytest

pytestmark = pytest.mark.gate


@pytest.mark.feature_kill("failover")
@pytest.mark.parametrize("length", ["cheap", pytest.param("long", marks=pytest.mark.slow)])
def test_kill(length): ...


def test_other(): ...


@pytest.mark.slow
def test_variant(): ...


@pytest.mark.soak
@pytest.mark.slow
def test_soak(): ...
