"""The first test adds, changes and removes an environment variable. A fixture of the module sets another."""

import os

import pytest


@pytest.fixture(scope="module")
def shared():
    os.environ["SHARED"] = "1"


def test_changes_variables(shared):
    os.environ.update(ADDED="1", CHANGED="new")
    del os.environ["REMOVED"]


def test_sees_only_the_variable_of_the_fixture(shared):
    assert [os.environ.get(name) for name in ("ADDED", "CHANGED", "REMOVED", "SHARED")] == [None, "old", "old", "1"]
