"""Leaves the file that LEFT names in /dev/shm. A fixture of the module has a file there too, which it removes."""

import os
from pathlib import Path

import pytest

from kevlar_testing.plugins import leftovers

leftovers.CLEANUP_TIMEOUT_S = 0.1


@pytest.fixture(scope="module")
def pool():
    path = Path("/dev/shm/kevlar-pool")
    path.touch()
    yield
    path.unlink()


def test_leaves_a_file(pool):
    Path("/dev/shm", os.environ["LEFT"]).touch()
