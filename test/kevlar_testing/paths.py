"""Folders of the repository."""

from pathlib import Path

REPOSITORY = Path(__file__).resolve().parents[2]
#: The parent of this package. `test/conftest.py` puts it on the PYTHONPATH of the programs that tests start.
TESTS = REPOSITORY / "test"
#: The programs that unit tests start.
UNIT_PROGRAMS = TESTS / "unit" / "programs"
