"""Two tests fail until the file ``fixed`` exists: one in its call, one in its teardown."""

from pathlib import Path

import pytest


@pytest.fixture
def checked_at_teardown():
    yield
    assert Path("fixed").exists()


def test_passes(): ...


def test_fails_until_fixed():
    assert Path("fixed").exists()


def test_teardown_fails_until_fixed(checked_at_teardown): ...
