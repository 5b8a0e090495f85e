"""`Journal.append_tokens` is the only code that writes tokens to `Entry.delivered`, and only the journal writes other
fields.

The check reads the source. It follows local aliases, but not an array that is passed to another function.
"""

from __future__ import annotations

import ast
import dataclasses
from collections.abc import Iterator
from pathlib import Path

import pytest

import sglang_kevlar
from sglang_kevlar.core.journal import Entry

MUTATORS = {
    "append", "byteswap", "clear", "extend", "frombytes", "fromfile", "fromlist", "insert", "pop", "remove", "reverse",
}  # fmt: skip


def bindings(scope: ast.AST) -> Iterator[tuple[ast.expr, ast.expr]]:
    """Target and value of every assignment, with tuples unpacked."""
    for node in ast.walk(scope):
        if isinstance(node, ast.Assign | ast.AnnAssign | ast.NamedExpr) and node.value is not None:
            for target in node.targets if isinstance(node, ast.Assign) else [node.target]:
                if isinstance(target, ast.Tuple) and isinstance(node.value, ast.Tuple):
                    yield from zip(target.elts, node.value.elts, strict=False)
                else:
                    yield target, node.value


def is_field(node: ast.AST) -> bool:
    return isinstance(node, ast.Attribute) and node.attr == "delivered"


def writes_tokens(function: ast.AST) -> bool:
    aliases = set()
    for target, value in bindings(function):
        # `RequestOutcome.delivered` is a flag of the same name.
        if is_field(target) and not isinstance(value, ast.Constant):
            return True
        if is_field(value):
            if not isinstance(target, ast.Name):
                return True  # a stored alias could be written from anywhere
            aliases.add(target.id)
    for node in ast.walk(function):
        match node:
            case ast.Attribute(value=written, attr=method) if method in MUTATORS:
                pass
            case ast.AugAssign(target=written) | ast.Subscript(value=written, ctx=ast.Store() | ast.Del()):
                pass
            case ast.Call(func=ast.Name(id="Entry" | "replace") | ast.Attribute(attr="replace")) if any(
                keyword.arg == "delivered" for keyword in node.keywords
            ):
                return True
            case _:
                continue
        if is_field(written) or (isinstance(written, ast.Name) and written.id in aliases):
            return True
    return False


def writers(source: str) -> list[str]:
    functions = (n for n in ast.walk(ast.parse(source)) if isinstance(n, ast.FunctionDef | ast.AsyncFunctionDef))
    return [function.name for function in functions if writes_tokens(function)]


def written_fields(source: str) -> set[str]:
    """Assignments to a field of `Entry` on a variable or attribute whose name ends in ``entry``."""
    fields = {field.name for field in dataclasses.fields(Entry)}
    stores = (n for n in ast.walk(ast.parse(source)) if isinstance(n, ast.Attribute) and isinstance(n.ctx, ast.Store))
    return {node.attr for node in stores if node.attr in fields and ast.unparse(node.value).endswith("entry")}


def test_only_the_journal_writes_entries() -> None:
    package = Path(sglang_kevlar.__file__).parent
    found = [path for path in package.rglob("*.py") if "core" in path.parts or "core.journal" in path.read_text()]
    found += [path for path in package.rglob("*.py") if ".entry." in path.read_text()]
    assert {path.name for path in found if written_fields(path.read_text())} == {"journal.py"}


def test_only_journal_deliver_writes_tokens() -> None:
    package = Path(sglang_kevlar.__file__).parent
    sources = {path.relative_to(package).as_posix(): path.read_text() for path in package.rglob("*.py")}
    found = [(path, name) for path, source in sources.items() if "delivered" in source for name in writers(source)]
    expected = [("core/journal.py", "append_tokens"), ("core/journal.py", "start_again")]  # which only drops tokens
    assert found == expected, "write tokens by calling Journal.append_tokens"


@pytest.mark.parametrize(
    "statement",
    [
        "entry.delivered.extend(tokens)",
        "request.entry.delivered += tokens",
        "entry.delivered = tokens",
        "entry.delivered[3:] = tokens",
        "del entry.delivered[-1]",
        "new, kept = len(tokens), entry.delivered; kept.append(1)",
        "self._write = entry.delivered.extend",
        "self._tokens = entry.delivered",
        "Entry('r', delivered=tokens)",
    ],
)
def test_the_check_finds_another_writer(statement: str) -> None:
    assert writers(f"def other(): {statement}") == ["other"]


@pytest.mark.parametrize("statement", ["tokens.extend(entry.delivered)", "outcome.delivered = True"])
def test_the_check_allows_readers_and_the_outcome_flag(statement: str) -> None:
    assert writers(f"def other(): {statement}") == []
