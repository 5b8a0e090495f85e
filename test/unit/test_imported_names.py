"""Every name that tests, scripts, tools and benchmarks import from the package exists. Some of them run rarely."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

pytestmark = pytest.mark.gate

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "python"
PATH = re.compile(r"sglang_(?:kevlar|cpu)(?:\.\w+)+")


@cache
def names_in(module: str) -> set[str] | None:
    """What the module defines. None if there is no such module."""
    path = SOURCE / module.replace(".", "/")
    file = path / "__init__.py" if path.is_dir() else path.with_suffix(".py")
    if not file.is_file():
        return None
    found = {each.stem for each in path.glob("*")}
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            found.add(node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            found.add(node.id)
        elif isinstance(node, ast.Import | ast.ImportFrom):
            found.update((alias.asname or alias.name).split(".")[0] for alias in node.names)
    return found


def exists(module: str, name: str) -> bool:
    found = names_in(module)
    return found is not None and (name in found or "__getattr__" in found)


def imports(tree: ast.AST) -> Iterator[tuple[str, str]]:
    """Each name with its module, from import statements and from strings that are a dotted path."""
    for node in ast.walk(tree):
        if isinstance(node, ast.ImportFrom) and node.module and not node.level:
            yield from ((node.module, alias.name) for alias in node.names)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and PATH.fullmatch(node.value):
            yield parts(node.value)


def parts(path: str) -> tuple[str, str]:
    """Split a dotted path, such as that of a patched method, into the module and the next name."""
    module, _, name = path.rpartition(".")
    while names_in(module) is None and "." in module:
        module, _, name = module.rpartition(".")
    return module, name


def test_every_name_imported_from_the_package_exists() -> None:
    files = [
        file for part in ("python", "test", "scripts", "tools", "benchmark") for file in (ROOT / part).rglob("*.py")
    ]
    missing = [
        f"{file.relative_to(ROOT)}: {module}.{name}"
        for file in files
        for module, name in imports(ast.parse(file.read_text()))
        if module.startswith(("sglang_kevlar", "sglang_cpu")) and not exists(module, name)
    ]
    assert len(files) > 500 and not missing
