"""A file that skips as a whole, during collection."""

import pytest

pytest.importorskip("no_such_module")
