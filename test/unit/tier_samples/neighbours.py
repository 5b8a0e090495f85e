"""Each test appends a line to the file `log` when it begins, and another when it ends."""

import time

import pytest


@pytest.mark.parametrize("name", [*"abcd", pytest.param("alone", marks=pytest.mark.alone), *"efgh"])
def test_takes_a_while(name):
    with open("log", "a", buffering=1) as log:
        log.write(f"begin {name}\n")
        time.sleep(0.2)
        log.write(f"end {name}\n")
