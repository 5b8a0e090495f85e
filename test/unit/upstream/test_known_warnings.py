"""The suppressed log lines still match SGLang's source."""

from __future__ import annotations

import logging
import re
import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

from sglang_kevlar.upstream import known_warnings

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).parent.with_name("programs")
LINES = [
    (name, line)
    for lines in (known_warnings._LINES, known_warnings._LINES_ON_CPU)
    for name, beginnings in lines.items()
    for line in beginnings
]


@pytest.mark.parametrize(("name", "line"), LINES)
def test_each_suppressed_line_exists_in_sglang(name: str, line: str) -> None:
    sglang = find_spec("sglang")
    assert sglang is not None and sglang.submodule_search_locations is not None
    source = Path(sglang.submodule_search_locations[0]).joinpath(*name.split(".")[1:]).with_suffix(".py")
    # Compare up to the first interpolated value, or the first text of our own.
    said = re.split(r"sglang\.|signum=|this server", line)[0]
    assert len(said) > 10 and said.strip() in source.read_text()


def test_a_known_warning_is_suppressed_and_another_is_not() -> None:
    program = PROGRAMS / "log_rlimit_warnings.py"
    done = subprocess.run([sys.executable, program], capture_output=True, text=True, timeout=60)
    assert done.stderr == "Fail to set RLIMIT_STACK: why\n", done.stderr


def test_a_line_with_arguments_is_matched_by_its_prefix() -> None:
    record = logging.LogRecord("x", logging.WARNING, "", 0, "Disable prefill CUDA graph because %s", ("why",), None)
    assert not known_warnings._PrefixFilter(("Disable prefill",)).filter(record)
