"""The probe that tells a paused worker from other unready ones."""

from types import SimpleNamespace

import pytest

from sglang_kevlar.router.workers import health


@pytest.mark.parametrize(("readiness_afterwards", "is_paused"), [(503, True), (200, False)])
async def test_a_pause_that_ends_during_the_probe_is_not_reported(readiness_afterwards, is_paused):
    async def ask(path, *_, seconds):
        if path == "/health_generate":
            raise TimeoutError
        return readiness_afterwards if path == "/ready" else 200, None

    assert await health.is_paused(SimpleNamespace(ask=ask)) is is_paused
