"""Qwen3.5 (the architecture of Qwen3.8-27B) combines images with linear and full attention, and survives a kill."""

from __future__ import annotations

from pathlib import Path

import pytest

from kevlar_testing.e2e.cases import answered, check, native
from kevlar_testing.e2e.images import about, png
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import through_a_kill

CASES = [
    about(png(224, 160, 1), tokens=200),
    about(png(320, 160, 2), png(224, 160, 1), tokens=200),
    native("text", sampling={"max_new_tokens": 200}),
]


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_requests_with_images_and_recurrent_states_resume_exactly(models: Path, tmp_path: Path) -> None:
    with Server(models / "qwen3.5-vision-f32", tmp_path / "log") as server:
        expected = answered(server.url, CASES)
        answers = through_a_kill(server, CASES)
        check(expected, answers)
        assert any(answer.redirects for answer in answers)
