"""Imports point one way: the base never imports a feature, and no import is part of a cycle.

Imports inside functions and imports for type checkers count too.
"""

from __future__ import annotations

import ast
import graphlib
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import sglang_cpu
import sglang_kevlar
from kevlar_testing.packages import FEATURES

ROOT = Path(sglang_kevlar.__file__).parent
BASE = [
    "version",
    "pod_protocol",
    "core",
    "upstream",
    "config",
    "observability",
    "runtime",
    "http_common",
    "worker",
    "server",
]
#: Each package imports only those before it. Commands and tools come last, in any order.
ORDER = [*BASE, *FEATURES]


def name_of(file: Path) -> str:
    return ".".join(file.relative_to(ROOT).with_suffix("").parts).removesuffix("__init__").rstrip(".")


MODULES = {name_of(file): file for file in ROOT.rglob("*.py")}


def imported(file: Path) -> Iterator[str]:
    for node in ast.walk(ast.parse(file.read_text())):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and node.module:
            yield from (f"{node.module}.{alias.name}" for alias in node.names)


def our_modules(names: Iterator[str]) -> set[str]:
    ours = (name.removeprefix("sglang_kevlar.") for name in names if name.startswith("sglang_kevlar."))
    return {name if name in MODULES else name.rpartition(".")[0] for name in ours}


GRAPH = {module: our_modules(imported(file)) - {module} for module, file in MODULES.items()}


def layer(module: str) -> int:
    package = module.partition(".")[0]
    return ORDER.index(package) if package in ORDER else len(ORDER)


def wrong_imports() -> set[str]:
    return {f"{one} -> {other}" for one, others in GRAPH.items() for other in others if layer(other) > layer(one)}


def test_no_package_imports_a_later_one():
    assert wrong_imports() == set()


def test_the_routers_shared_packages_import_neither_mode():
    order = ["router.shared", "router.workers", "router.relay", "router.token_mode"]
    rank = {module: at for at, package in enumerate(order) for module in MODULES if module.startswith(package)}
    assert not {(one, other) for one in rank for other in GRAPH[one] if rank.get(other, 0) > rank[one]}


def test_no_import_is_part_of_a_cycle():
    graphlib.TopologicalSorter(GRAPH).prepare()  # raises CycleError, which lists the modules


@pytest.mark.parametrize(
    ("missing", "packages"),
    [
        pytest.param("sglang,torch,zmq,fastapi,starlette", ["core"], id="core"),
        pytest.param(
            "sglang,torch",
            [
                *("router.workers", "router.shared", "router.relay", "core.routing", "observability", "config.keys"),
                "http_common",
            ],
            id="parts-of-a-router",
        ),
    ],
)
def test_packages_import_without_sglang(missing, packages):
    modules = [name for name in MODULES if any(f"{name}.".startswith(f"{package}.") for package in packages)]
    assert set(packages) <= set(modules)
    program = Path(__file__).with_name("programs") / "import_without.py"
    command = [sys.executable, program, missing, *(f"sglang_kevlar.{name}" for name in modules)]
    result = subprocess.run(command, capture_output=True, text=True)
    assert result.returncode == 0, result.stderr


def test_sglang_cpu_imports_only_sglang_torch_and_the_standard_library():
    names = {name.split(".")[0] for file in Path(sglang_cpu.__file__).parent.rglob("*.py") for name in imported(file)}
    assert names - sys.stdlib_module_names == {"sglang", "sglang_cpu", "torch"}
