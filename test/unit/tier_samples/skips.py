"""Each way in which a test can skip."""

import pytest

from kevlar_testing.plugins.tiers import NOT_APPLICABLE


@pytest.mark.skipif(True, reason="no haproxy")
def test_skipped_by_marker(): ...


def test_skipped_while_running():
    pytest.skip("no nginx")


@pytest.mark.skipif(True, reason=NOT_APPLICABLE + "another release")
def test_not_applicable(): ...
