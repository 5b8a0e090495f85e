"""Tests keep their Python programs in `programs/` folders, where ruff and a rename see them, and not in strings."""

from __future__ import annotations

import ast
import re
import textwrap
import warnings
from collections.abc import Iterator
from pathlib import Path

import pytest

pytestmark = pytest.mark.gate

TESTS = Path(__file__).parents[1]
FILES = sorted(TESTS.rglob("*.py"))
#: top-level modules that a rename or an upgrade of SGLang can move; the tests' mock of torch is not one
TRACKED = {"sglang", "sglang_kevlar", "sglang_cpu"} | {
    path.stem for file in FILES for path in (file, file.parent) if path != TESTS
} - {"torch"}
IMPORT = re.compile(r"(?:^|;) *(?:from ([\w.]+) import |import ([\w., ]+)(?=;|#|$))", re.MULTILINE)
CONTROL_FLOW = (ast.If, ast.For, ast.While, ast.With, ast.Try, ast.Raise, ast.Assert)


def is_program(text: str) -> bool:
    """Whether the text imports a tracked module, or is Python that acts and is more than a trivial one-liner.

    Code that only defines things is data: a prompt, or a source tree for a parser.
    """
    imported = {
        name.strip().split(".")[0].split(" ")[0] for match in IMPORT.findall(text) for name in "".join(match).split(",")
    }
    if imported & TRACKED:
        return True
    if "\n" not in text.strip() and text.count(";") < 2:
        return False
    try:
        with warnings.catch_warnings(action="ignore"):
            statements = ast.parse(textwrap.dedent(text)).body
    except (SyntaxError, ValueError):
        return False
    return any(
        isinstance(statement, CONTROL_FLOW)
        or (isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Call))
        for statement in statements
    )


def text_of(node: ast.AST) -> str | None:
    """The value of a string, an f-string or a concatenation, with a name in place of each computed part."""
    if isinstance(node, ast.Constant) and isinstance(node.value, str):
        return node.value
    if isinstance(node, ast.JoinedStr):
        return "".join(part.value if isinstance(part, ast.Constant) else "_" for part in node.values)
    if isinstance(node, ast.BinOp) and isinstance(node.op, ast.Add):
        parts = [text_of(node.left), text_of(node.right)]
        if any(parts):
            return "".join(part or "_" for part in parts)
    return None


def lines_with_programs(source: str) -> Iterator[int]:
    pending: list[ast.AST] = [ast.parse(source)]
    while pending:
        node = pending.pop()
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            continue  # a docstring
        if (text := text_of(node)) and is_program(text):
            yield node.lineno
        else:
            pending.extend(ast.iter_child_nodes(node))


def test_no_test_holds_a_program_as_text() -> None:
    found = [
        f"{file.relative_to(TESTS)}:{line}"
        for file in FILES
        if file != Path(__file__)  # its samples are programs
        for line in lines_with_programs(file.read_text())
    ]
    assert len(FILES) > 300
    assert not found, "move each of these programs to a file in the programs/ folder beside its test"


@pytest.mark.parametrize(
    ("expression", "reported"),
    [
        ('"from sglang_kevlar import Engine"', True),
        ('"import sys, sglang.launch_server as server; print(server)"', True),
        ('"import warm; warm.become_origin()"', True),
        ('"from sglang_cpu import {module}\\n{then!r}".format(module=a, then=b)', True),
        ('f"import os\\nos.kill({pid}, 9)"', True),
        ('"import os\\n" + "os._exit(" + status + ")"', True),
        ('"\\n    if epoch == 1:\\n        say(status=1)\\n"', True),
        ('"import os; os.setsid(); input()"', True),
        ('"import time; time.sleep(60)"', False),
        ('"import os\\n\\ndef main():\\n    print(1)\\n"', False),
        ('"import of sglang halted"', False),
    ],
)
def test_programs_are_reported_and_one_liners_and_data_are_not(expression: str, reported: bool) -> None:
    assert list(lines_with_programs(f"TEXT = {expression}")) == [1] * reported
