"""Prints the inputs that the global generator and Hypothesis draw."""

import random

from hypothesis import given, settings
from hypothesis import strategies as st


def test_global_generator():
    print("input:", random.random())


@settings(max_examples=200)
@given(st.integers())
def test_property(number):
    print("input:", number)
