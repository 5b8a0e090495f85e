"""The contract with SGLang: it holds for the installed version, and names what moved when it does not."""

from __future__ import annotations

import ast
import re
import sys
import textwrap
import types
from pathlib import Path

import pytest
import warm

from sglang_cpu import torchvision_shim
from sglang_kevlar.upstream import contract, differences
from sglang_kevlar.upstream.contract import InstalledSource, Seam, UpstreamMismatch, judge
from source_tree import SourceTree

PROGRAMS = Path(__file__).with_name("programs")

torchvision_shim.install()

SOURCES = Path(__file__).parents[2] / "python"
SEAMS = contract.declarations(contract.tested_version())

MOVED = textwrap.dedent(
    """
    import dataclasses
    LIMIT = 7
    def call(a, b, *, c=1): ...
    def anything(a, **rest): ...
    @dataclasses.dataclass
    class Record:
        rid: str
        tokens: list
    class Base:
        def step(self, batch): self.inherited = 1
    class Worker(Base):
        def __init__(self, model, port):
            self.queue = []
        def run(self, batch, proxy=None): return self.queue
    """
)


@pytest.fixture(params=["installed", "source"])
def source(request, tmp_path, monkeypatch):
    """The same small package, seen by both readers."""
    if request.param == "source":
        (tmp_path / "moved").mkdir()
        (tmp_path / "moved/inner.py").write_text(MOVED)
        (tmp_path / "moved/__init__.py").write_text("from .inner import *\nfrom moved.inner import call as renamed\n")
        return SourceTree(tmp_path)
    package, inner = types.ModuleType("moved"), types.ModuleType("moved.inner")
    monkeypatch.setitem(sys.modules, "moved", package)
    monkeypatch.setitem(sys.modules, "moved.inner", inner)
    exec(compile(MOVED, "inner.py", "exec"), inner.__dict__)
    package.__dict__.update({k: v for k, v in vars(inner).items() if not k.startswith("__")}, renamed=inner.call)
    return InstalledSource()


def problems(source, target, **expected):
    return list(judge(Seam(target=target, roles=("rank",), **expected), source))


@pytest.mark.parametrize(
    ("target", "expected"),
    [
        ("moved:call", {"signature": ("a", "b", "c")}),
        ("moved:renamed", {"passes": ("c",)}),
        ("moved:anything", {"passes": ("whatever",)}),
        ("moved.inner:Record", {"fields": ("rid", "tokens"), "passes": ("tokens",)}),
        ("moved:Worker", {"fields": ("queue", "inherited", "run", "step"), "signature": ("model", "port")}),
        ("moved:Worker.step", {"signature": ("self", "batch")}),
        ("moved.inner:LIMIT", {"equals": 7}),
        ("moved:", {}),
    ],
)
def test_what_holds(source, target, expected):
    assert problems(source, target, **expected) == []


@pytest.mark.parametrize(
    ("target", "expected", "said"),
    [
        ("moved.gone:call", {}, "moved.gone:call: module does not"),
        ("moved:gone", {}, "moved:gone: does not exist"),
        ("moved:Worker.gone", {}, "moved:Worker.gone: does not exist"),
        ("moved:call", {"signature": ("a", "b")}, "moved:call: parameters are (a, b, c), expected (a, b)"),
        ("moved:call", {"passes": ("a", "d")}, "moved:call: takes no parameter (d)"),
        ("moved:Record", {"fields": ("rid", "lora_id")}, "moved:Record: has no field (lora_id)"),
        ("moved:Worker", {"fields": ("waiting",)}, "moved:Worker: has no field (waiting)"),
        ("moved.inner:LIMIT", {"equals": 8}, "moved.inner:LIMIT: is 7, expected 8"),
        ("moved.inner:LIMIT", {"passes": ("a",)}, "moved.inner:LIMIT: is no longer a function"),
    ],
)
def test_what_moved_is_named(source, target, expected, said):
    [problem] = problems(source, target, **expected)
    assert problem.startswith(said)


@pytest.mark.parametrize("role", ["prepare", "frontend", "rank", "detokenizer"])
def test_the_installed_version_holds(role):
    contract.check(role)


def test_the_installed_version_holds_for_the_cpu_platform():
    """In a process of its own: importing what the others use applies what that platform changes."""
    done = warm.python(PROGRAMS / "check_cpu_contract.py")
    assert done.returncode == 0, done.stderr[-3000:]


@pytest.fixture(scope="module")
def tree():
    """Of the installed SGLang, which takes seconds to read."""
    import sglang

    return SourceTree(Path(sglang.__file__).parents[1])


def test_both_readers_agree_on_the_installed_version(tree):
    assert [problem for seam in SEAMS for problem in judge(seam, tree)] == []


def test_a_mismatch_stops_with_every_finding(monkeypatch):
    gone = tuple(Seam(target=f"sglang.srt.server_args:Gone{i}", roles=("rank",)) for i in range(2))
    monkeypatch.setattr(contract, "declarations", lambda version: gone)
    with pytest.raises(UpstreamMismatch, match=r"(?s)Gone0: does not exist.*Gone1: does not exist"):
        contract.check("rank")
    contract.check("frontend")  # nothing of it is this role's


@pytest.mark.parametrize("found", ["0.5.24", "0.5.23.post1", "0.10.0rc1", "1.0.0.dev2+g1234"])
def test_a_later_release_has_to_keep_what_the_newest_known_one_has(monkeypatch, found):
    monkeypatch.setattr(contract, "version", lambda name: found)
    assert contract.is_untested() and contract.tested_version() == contract.SUPPORTED[-1]
    contract.check("frontend")
    gone = Seam(target="sglang.srt.server_args:Gone", roles=("rank",))
    monkeypatch.setattr(contract, "declarations", lambda version: (gone,))
    with pytest.raises(UpstreamMismatch, match=re.escape(f"SGLang {found} does not match") + "(?s:.)*Gone: does not"):
        contract.check("rank")


@pytest.mark.parametrize("found", ["0.5.20", "0.5.22", "0.5.21.post1", "0.0.0"])
def test_another_version_is_refused_by_name(monkeypatch, found):
    monkeypatch.setattr(contract, "version", lambda name: found)
    with pytest.raises(UpstreamMismatch, match=f"SGLang {found} is installed"):
        contract.check("rank")


def test_a_table_says_what_is_expected():
    table = contract.parse_table("""# a comment
[rank cpu]
a.b LIMIT = 7 something
    # another
    def ours(x
        y)
    theirs(x)
a.b:C one two
    def method(self)
[]
a.c
[changed]
a.b:C one -> three
    def method(self more)
""")
    both = ("rank", "cpu")
    assert table.seams == [
        Seam(target="sglang.a.b:LIMIT", roles=both, equals=7),
        Seam(target="sglang.a.b:something", roles=both),
        Seam(target="sglang.a.b:ours", roles=both, signature=("x", "y")),
        Seam(target="sglang.a.b:theirs", roles=both, passes=("x",)),
        Seam(target="sglang.a.b:C.method", roles=both, signature=("self",)),
        Seam(target="sglang.a.b:C", roles=both, fields=("one", "two")),
        Seam(target="sglang.a.c:", roles=()),
    ]
    assert table.renamed == {"sglang.a.b:C": {"one": "three"}}
    assert table.signatures == {"sglang.a.b:C.method": ("self", "more")}


@pytest.mark.parametrize("text", ["[server]\na.b C\n", "a.b C = seven\n"])
def test_a_wrong_table_is_an_error(text):
    with pytest.raises(ValueError):
        contract.parse_table(text)


SEAM = Seam(target="sglang.a:B", roles=("rank",), fields=("old", "kept"))
CALLED = Seam(target="sglang.a:B.call", roles=("rank",), signature=("self",))


def test_a_version_is_declared_by_what_differs():
    revised = contract.revised(
        (SEAM, CALLED),
        signatures={"sglang.a:B.call": ("self", "more")},
        fields={"sglang.a:B": {"old": "new"}},
        added=(Seam(target="sglang.a:C", roles=("cpu",)),),
    )
    assert [(seam.target, seam.fields, seam.signature) for seam in revised] == [
        ("sglang.a:B", ("new", "kept"), None),
        ("sglang.a:B.call", (), ("self", "more")),
        ("sglang.a:C", (), None),
    ]


@pytest.mark.parametrize(
    ("signatures", "fields"),
    [
        ({"sglang.a:B": ("self",)}, {}),  # declared, but not by its parameters
        ({"sglang.a:Gone": ("self",)}, {}),
        ({}, {"sglang.a:B": {"gone": "new"}}),
    ],
)
def test_a_difference_to_nothing_is_an_error(signatures, fields):
    with pytest.raises(ValueError, match=r"not declared: sglang\.a:"):
        contract.revised((SEAM, CALLED), signatures=signatures, fields=fields)


def test_every_supported_version_is_declared_and_has_its_differences():
    assert all(contract.declarations(version) for version in contract.SUPPORTED)
    for by_version in (differences.CARRIES_PREFIX_SLOTS, differences.REPLICA_COUNTS, differences.SERVER_INFOS):
        assert by_version.keys() == set(contract.SUPPORTED)


def imports_of_sglang():
    """(file, module, name) of every import of SGLang in our packages, wherever it stands."""
    for file in sorted(SOURCES.rglob("*.py")):
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.ImportFrom) and not node.level and (node.module or "").split(".")[0] == "sglang":
                yield from ((file.name, node.module, alias.name) for alias in node.names)
            elif isinstance(node, ast.Import):
                yield from ((file.name, alias.name, "") for alias in node.names if alias.name.split(".")[0] == "sglang")


def test_every_import_of_sglang_is_declared():
    modules = {seam.module for seam in SEAMS}
    targets = {seam.target for seam in SEAMS} | {seam.target.rpartition(".")[0] for seam in SEAMS}
    undeclared = [
        f"{file}: from {module} import {name}"
        for file, module, name in imports_of_sglang()
        if f"{module}:{name}" not in targets and f"{module}.{name}" not in modules and (name or module not in modules)
    ]
    assert undeclared == []


def overrides_of_sglang():
    """(module, class, method) for every method of ours with the name of a method in an SGLang base class."""
    trees = {
        ".".join(file.relative_to(SOURCES).with_suffix("").parts): ast.parse(file.read_text())
        for file in SOURCES.rglob("*.py")
    }
    classes = {(module, n.name): n for module, tree in trees.items() for n in ast.walk(tree) if type(n) is ast.ClassDef}
    imports = {
        (module, alias.asname or alias.name): (node.module, alias.name)
        for module, tree in trees.items()
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }

    def upstreams(module, cls):
        for base in cls.bases:
            found = imports.get((module, ast.unparse(base)), (module, ast.unparse(base)))
            if found[0].startswith("sglang."):
                yield found
            elif found in classes:
                yield from upstreams(found[0], classes[found])

    for (module, _), cls in classes.items():
        methods = [node.name for node in cls.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
        for base in upstreams(module, cls):
            yield from ((*base, method) for method in methods if method != "__init__")


def test_every_override_of_sglang_is_declared(tree):
    """Otherwise SGLang could rename a method, and ours would never be called again."""
    declared = {seam.target.rpartition(".")[2] for seam in SEAMS} | {field for seam in SEAMS for field in seam.fields}
    found = set(overrides_of_sglang())
    existing = {
        each
        for each in found
        if next(judge(Seam(target=f"{each[0]}:{each[1]}.{each[2]}", roles=()), tree), None) is None
    }
    assert len(existing) > 50
    assert {each for each in existing if each[2] not in declared} == set()
