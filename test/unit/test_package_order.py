"""Imports point one way: the base never imports a feature, and no import is part of a cycle.

Imports inside functions and imports for type checkers count too.
"""

from __future__ import annotations

import ast
import graphlib
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import sglang_cpu
import sglang_kevlar
from kevlar_testing.packages import FEATURES
from sglang_kevlar.features import NEEDS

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


def package_of(module: str) -> str:
    return module.partition(".")[0]


def layer(module: str) -> int:
    package = package_of(module)
    return ORDER.index(package) if package in ORDER else len(ORDER)


def wrong_imports() -> set[str]:
    return {f"{one} -> {other}" for one, others in GRAPH.items() for other in others if layer(other) > layer(one)}


def test_no_package_imports_a_later_one():
    assert wrong_imports() == set()


def test_the_routers_shared_packages_import_neither_mode():
    order = ["router.shared", "router.workers", "router.relay", "router.token_mode"]
    rank = {module: at for at, package in enumerate(order) for module in MODULES if module.startswith(package)}
    assert not {(one, other) for one in rank for other in GRAPH[one] if rank.get(other, 0) > rank[one]}


def reached_from(*packages: str) -> set[str]:
    """The modules of these packages, and all that they import, directly or not."""
    reached = {module for module in MODULES if f"{module}.".startswith(tuple(f"{each}." for each in packages))}
    while new := set().union(*(GRAPH[module] for module in reached)) - reached:
        reached |= new
    return reached


def test_relay_mode_imports_nothing_of_the_servers_frontend():
    reached = reached_from("router.shared", "router.workers", "router.relay")
    assert {module for module in reached if package_of(module) in ("server", "worker")} == set()


def test_a_server_reaches_the_router_only_through_the_wiring_of_features():
    """`runtime/test_absent_features.py` shows that this wiring imports the router only for external workers."""
    reached = reached_from("launch_server", "launch_worker_group", "engine", "entrypoints")
    importers = {module for module in reached if "router" in map(package_of, GRAPH[module])}
    outside = {module for module in importers if package_of(module) != "router"}
    assert outside == {"features.frontend", "features.preparation", "features.dry_run"}


def test_the_base_asks_only_in_the_rules_of_flags_whether_it_is_a_router():
    asking = {name for name, file in MODULES.items() if package_of(name) in BASE and "only_routes" in file.read_text()}
    assert asking == {"config.flag_table", "config.cli"}


@pytest.mark.parametrize("feature", FEATURES)
def test_a_feature_declares_the_features_that_it_imports(feature: str):
    used = {package_of(other) for module in MODULES if package_of(module) == feature for other in GRAPH[module]}
    assert used.intersection(FEATURES) - {feature} == set(NEEDS.get(feature, ()))


def test_the_guide_lists_the_packages_in_the_order_of_their_imports():
    table = (ROOT / "README.md").read_text().partition("\n## Packages\n")[2].partition("**wiring and commands**")[0]
    assert re.findall(r"^\| `(\w+)` \|", table, re.MULTILINE) == ORDER[1:]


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
