"""The contract with SGLang holds for the installed release, and a mismatch names the seams that changed."""

from __future__ import annotations

import ast
import importlib
import re
import sys
import textwrap
import types
from collections import deque
from pathlib import Path

import numpy as np
import pytest
import torch

from kevlar_testing import warm
from sglang_cpu import torchvision_shim
from sglang_kevlar.upstream import contract, releases, state
from sglang_kevlar.upstream.contract import InstalledSource, Seam, judge
from sglang_kevlar.upstream.releases import SUPPORTED, UpstreamMismatchError
from source_tree import SourceTree

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).parent.with_name("programs")

torchvision_shim.install()

SOURCES = Path(__file__).parents[3] / "python"
SEAMS = contract.declarations(releases.tested_version())
#: The adapter has the code for all releases.
ALL_SEAMS = [seam for each in SUPPORTED for seam in contract.declarations(each)]
FILES = sorted(SOURCES.rglob("*.py"))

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
        def run(self, batch, proxy=None): return self.queue or self.never_assigned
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
def test_unchanged_seams_are_accepted(source, target, expected):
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
        ("moved:Worker", {"fields": ("never_assigned",)}, "moved:Worker: has no field (never_assigned)"),
        ("moved.inner:LIMIT", {"equals": 8}, "moved.inner:LIMIT: is 7, expected 8"),
        ("moved.inner:LIMIT", {"passes": ("a",)}, "moved.inner:LIMIT: is no longer a function"),
    ],
)
def test_a_changed_seam_is_named(source, target, expected, said):
    [problem] = problems(source, target, **expected)
    assert problem.startswith(said)


@pytest.mark.parametrize("role", ["prepare", "frontend", "rank", "detokenizer"])
def test_the_installed_version_satisfies_the_contract(role):
    contract.check(role)


def test_the_installed_version_satisfies_the_cpu_platforms_contract():
    """Runs in a separate process, because importing the modules of the other roles applies the CPU platform's
    changes."""
    done = warm.python(PROGRAMS / "check_cpu_contract.py")
    assert done.returncode == 0, done.stderr[-3000:]


@pytest.fixture(scope="module")
def tree():
    """The source tree of the installed SGLang, which takes seconds to read."""
    import sglang

    return SourceTree(Path(sglang.__file__).parents[1])


def test_both_readers_agree_on_the_installed_version(tree):
    assert [problem for seam in SEAMS for problem in judge(seam, tree)] == []


def test_a_mismatch_aborts_startup_and_lists_every_change(monkeypatch):
    gone = tuple(Seam(target=f"sglang.srt.server_args:Gone{i}", roles=("rank",)) for i in range(2))
    monkeypatch.setattr(contract, "declarations", lambda version: gone)
    with pytest.raises(UpstreamMismatchError, match=r"(?s)Gone0: does not exist.*Gone1: does not exist"):
        contract.check("rank")
    contract.check("frontend")  # none of the missing seams belongs to this role


def test_the_installed_version_has_every_optional_feature():
    assert {feature: contract.moved(feature) for feature in contract.OPTIONAL if not contract.holds(feature)} == {}


def test_a_changed_optional_seam_disables_only_its_feature(monkeypatch, request, caplog):
    gone = Seam(target="sglang.srt.server_args:Gone", feature="schema-cache")
    monkeypatch.setattr(contract, "declarations", lambda version: (gone,))
    caplog.set_level("WARNING", contract.logger.name)
    contract.moved.cache_clear()
    request.addfinalizer(contract.moved.cache_clear)
    contract.check("frontend")
    assert contract.holds_or_warn("kv-reuse") and not contract.holds_or_warn("schema-cache")
    (warning,) = caplog.messages
    assert warning.startswith(contract.OPTIONAL["schema-cache"]) and "Gone: does not exist" in warning


@pytest.fixture
def install_release(monkeypatch):
    def install(found):
        monkeypatch.setattr(releases, "version", lambda name: found)
        releases.release.cache_clear()

    yield install
    releases.release.cache_clear()


@pytest.mark.parametrize(
    ("found", "tested"),
    [
        ("1.0.0.dev2+g1234", "1.0.1"),
        ("1.0.1.post1", "1.0.1"),
        ("1.0.2+cu130", "1.0.2"),
        ("1.0.3", "1.0.2"),
        ("2.0.0", "1.0.2"),
    ],
)
def test_an_untested_release_is_checked_against_the_nearest_supported_one(monkeypatch, install_release, found, tested):
    install_release(found)
    assert releases.is_untested() and releases.tested_version() == tested
    gone = Seam(target="sglang.srt.server_args:Gone", roles=("rank",))
    monkeypatch.setattr(contract, "declarations", lambda version: (gone,))
    with pytest.raises(
        UpstreamMismatchError, match=re.escape(f"SGLang {found} has changed") + "(?s:.)*Gone: does not"
    ) as e:
        contract.check("rank")
    assert ", ".join(SUPPORTED) in str(e.value) and f"install-engine --sglang {releases.DEFAULT}" in str(e.value)


@pytest.mark.parametrize("found", ["0.5.21", "0.5.23.post1", "0.10.0rc1", "0.0.0"])
def test_an_unsupported_older_version_is_refused_by_name(install_release, found):
    install_release(found)
    with pytest.raises(UpstreamMismatchError, match=f"SGLang {found} is too old"):
        contract.check("rank")


def test_a_table_is_parsed_into_seams():
    table = contract.parse_table("""# a comment
[rank cpu]
a.b LIMIT = 7 something
    # another
    def ours(x
        y)
    theirs(x)
a.b:C one two
    def method(self)
[optional kv-reuse]
a.c
[absent]
a.d:E three
a.f
""")
    both = ("rank", "cpu")
    assert table.seams == [
        Seam(target="sglang.a.b:LIMIT", roles=both, equals=7),
        Seam(target="sglang.a.b:something", roles=both),
        Seam(target="sglang.a.b:ours", roles=both, signature=("x", "y")),
        Seam(target="sglang.a.b:theirs", roles=both, passes=("x",)),
        Seam(target="sglang.a.b:C.method", roles=both, signature=("self",)),
        Seam(target="sglang.a.b:C", roles=both, fields=("one", "two")),
        Seam(target="sglang.a.c:", feature="kv-reuse"),
    ]
    assert table.absent == {"sglang.a.d:E.three", "sglang.a.f:"}


@pytest.mark.parametrize("text", ["[server]\na.b C\n", "a.b C = seven\n", "[optional speed]\na.b C\n"])
def test_a_wrong_table_is_an_error(text):
    with pytest.raises(ValueError):
        contract.parse_table(text)


SEAM = Seam(target="sglang.a:B", roles=("rank",), fields=("old", "kept"))
CALLED = Seam(target="sglang.a:B.call", roles=("rank",), signature=("self",))


def test_an_older_release_is_declared_as_a_diff():
    kept = contract.without((SEAM, CALLED), {"sglang.a:B.old", "sglang.a:B.call"})
    assert [(seam.target, seam.fields) for seam in kept] == [("sglang.a:B", ("kept",))]


@pytest.mark.parametrize("absent", ["sglang.a:Gone", "sglang.a:B.gone"])
def test_removing_an_undeclared_seam_is_an_error(absent):
    with pytest.raises(ValueError, match=r"not declared: sglang\.a:"):
        contract.without((SEAM, CALLED), {absent})


@pytest.mark.parametrize("version", SUPPORTED)
def test_every_supported_version_has_its_tables(version):
    assert len(contract.declarations(version)) > 400
    assert all(state.table(version)[kind] for kind in state.HANDLINGS)


def test_all_state_of_the_installed_version_is_listed(tree):
    assert {kind: state.unlisted(kind, names) for kind, names in tree.state().items()} == {
        k: [] for k in state.HANDLINGS
    }
    assert state.unlisted_attributes() == []


def imports_of_sglang():
    """(file, module, name) of every import of SGLang in our packages, wherever it stands."""
    for file in FILES:
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.ImportFrom) and not node.level and (node.module or "").split(".")[0] == "sglang":
                yield from ((file.name, node.module, alias.name) for alias in node.names)
            elif isinstance(node, ast.Import):
                yield from ((file.name, alias.name, "") for alias in node.names if alias.name.split(".")[0] == "sglang")


def test_every_import_of_sglang_is_declared():
    modules = {seam.module for seam in ALL_SEAMS}
    targets = {seam.target for seam in ALL_SEAMS} | {seam.target.rpartition(".")[0] for seam in ALL_SEAMS}
    undeclared = [
        f"{file}: from {module} import {name}"
        for file, module, name in imports_of_sglang()
        if f"{module}:{name}" not in targets and f"{module}.{name}" not in modules and (name or module not in modules)
    ]
    assert undeclared == []


def overrides_of_sglang():
    """(module, class, method) for every method of ours with the name of a method in an SGLang base class."""
    trees = {".".join(file.relative_to(SOURCES).with_suffix("").parts): ast.parse(file.read_text()) for file in FILES}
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
            if isinstance(base, ast.Attribute) and (owner := imports.get((module, ast.unparse(base.value)))):
                home = ".".join(owner)
                found = imports.get((home, base.attr), (home, base.attr))
            if found[0].startswith("sglang."):
                yield found
            elif found in classes:
                yield from upstreams(found[0], classes[found])

    for (module, _), cls in classes.items():
        methods = [node for node in cls.body if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
        for base in upstreams(module, cls):
            yield from ((*base, method) for method in methods if method.name != "__init__")


def test_every_override_of_sglang_is_declared(tree):
    """Otherwise SGLang could rename a method, and ours would never be called again."""
    declared = {seam.target.rpartition(".")[2] for seam in SEAMS} | {field for seam in SEAMS for field in seam.fields}
    found = {(module, cls, method.name) for module, cls, method in overrides_of_sglang()}
    existing = {
        each
        for each in found
        if next(judge(Seam(target=f"{each[0]}:{each[1]}.{each[2]}", roles=()), tree), None) is None
    }
    assert len(existing) > 50
    assert {each for each in existing if each[2] not in declared} == set()


def test_every_override_takes_the_parameters_of_sglangs_method(tree):
    """SGLang passes some of them only with rare flags, such as pipeline parallelism."""
    lacking = []
    for module, cls, method in overrides_of_sglang():
        try:
            theirs = tree.shape(module, f"{cls}.{method.name}").parameters or ()
        except LookupError:
            continue  # a method of our own
        ours = [*method.args.posonlyargs, *method.args.args, *method.args.kwonlyargs]
        if len(ours) < len(theirs) and method.args.kwarg is None:
            lacking.append(f"{cls}.{method.name}{theirs} in line {method.lineno}")
    assert lacking == []


#: Attributes of our own objects, and of those of Python, Starlette, uvicorn, torch and transformers. An entry in angle
#: brackets is the expression for an object whose attribute is named by a variable.
NOT_OF_SGLANG = {
    *("loader", "fget", "keywords", "argv", "seconds", "group", "session", "long_prompts", "rolling", "_multiprocess"),
    *("name", "path", "endpoint", "headers", "detail", "_body", "chunked_encoding", "itemsize", "dtype", "torch_dtype"),
    *("eos_token_id", "additional_stop_token_ids", "backend_tokenizer", "decoder", "chat_template"),
    *("cycle", "quantization_config", "num_hidden_layers", "num_key_value_heads", "<torch>", "<type(owner)>"),
    *("sparse_attention_config", "compress_ratios", "index_topk", "indexer_budget", "response_complete", "for_dp_rank"),
    "reason",
}


def reads_with_default(files):
    """(file name, attribute) of every `getattr` with a default."""
    for file in files:
        for call in ast.walk(ast.parse(file.read_text())):
            if isinstance(call, ast.Call) and ast.unparse(call.func) == "getattr" and len(call.args) == 3:
                owner, name, _ = call.args
                yield file.name, name.value if isinstance(name, ast.Constant) else f"<{ast.unparse(owner)}>"


def test_only_the_adapter_reads_sglangs_attributes_with_a_default():
    """Otherwise SGLang could rename the attribute, and we would silently read the default."""
    reads = reads_with_default(file for file in FILES if file.parent.name != "adapter")
    ours = ("__", "kevlar_", "sglang_cpu_")
    found = {(file, name) for file, name in reads if name not in NOT_OF_SGLANG and not name.startswith(ours)}
    # The table of request fields has those of all APIs. test_request_fields.py compares it with each release's.
    assert found == {("request_fields.py", "<message>"), ("request_fields.py", "<message.sampling_params>")}


def test_only_upstream_tells_releases_apart_by_their_fields():
    asks_for_field = re.compile(r'"\w+" (not )?in \w+\.__(dataclass|struct)_fields__')
    others = (file for file in FILES if file.is_relative_to(SOURCES / "sglang_kevlar") and "upstream" not in file.parts)
    assert [file.name for file in others if asks_for_field.search(file.read_text())] == []


def test_attributes_that_the_adapter_reads_with_a_default_are_declared_seams():
    seams = contract.declarations(SUPPORTED[-1])
    declared = {name for seam in seams for name in (seam.name.rpartition(".")[2], *seam.fields, *seam.passes)}
    reads = reads_with_default(SOURCES.glob("sglang_kevlar/upstream/adapter/*.py"))
    # test_pool_kinds.py finds the names of `kv_api.TRAITS` in SGLang.
    assert [(file, name) for file, name in reads if name not in declared | NOT_OF_SGLANG] == [("kv_api.py", "<owner>")]


#: `pools.describe` calls these at startup, and turns a missing attribute into a refusal of that pool.
GUARDED = ("pool_parts.py", "pools.py")
#: the names that the KV code gives to SGLang's objects
SGLANG_OBJECTS = {"req", "kv", "batch", "scheduler", "tree", "tree_cache", "tree_core", "allocator", "forward_mode"}
#: Methods of torch, transformers and Mooncake that SGLang also has; and what ``get_parallel`` resolves at run time.
NOT_DECLARABLE = {"synchronize", "current_stream", "to_dict", "initialize", "attn_tp_rank", "attn_tp_size"}


def defined_names(files):
    """Functions, classes, fields, constants, and the attributes that methods assign."""
    definition = re.compile(r"(?:def|class) (\w+)|self\.(\w+)\b[^=\n(]*=|^ *(\w+)(?::| =) ", re.MULTILINE)
    return {name for file in files for names in definition.findall(file.read_text()) for name in names}


def attributes_in(file):
    """(the last name of the owner, attribute), except those of modules."""
    tree = ast.parse(file.read_text())
    modules = {
        alias.asname or alias.name for node in ast.walk(tree) if type(node) is ast.Import for alias in node.names
    }
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and (owner := ast.unparse(node.value)).partition(".")[0] not in modules:
            yield owner.rpartition(".")[2].lstrip("_"), node.attr


def test_every_attribute_of_sglang_that_the_kv_code_reads_is_declared():
    """Otherwise a renamed field would pass the startup contract, and crash a rank in the middle of a request."""
    srt = Path(importlib.import_module("sglang").__file__).with_name("srt")
    theirs = defined_names(file for part in ("managers", "mem_cache") for file in srt.glob(f"{part}/**/*.py"))
    theirs |= defined_names([srt / "model_executor/forward_mode.py", srt / "speculative/base_spec_worker.py"])
    common = {name for kind in (int, str, list, dict, set, deque, Path, torch.Tensor, np.ndarray) for name in dir(kind)}
    only_theirs = theirs - common - NOT_DECLARABLE - defined_names(SOURCES.glob("sglang_kevlar/**/*.py"))
    declared = {name for seam in SEAMS for name in (*seam.name.split("."), *seam.fields)}
    declared |= {"__dict__"} | set(re.findall(r"\w+", releases.table_text("flags", SUPPORTED[-1])))
    undeclared = {
        f"{file.name}: {owner}.{name}"
        for file in SOURCES.glob("sglang_kevlar/kv/**/*.py")
        for owner, name in (attributes_in(file) if file.name not in GUARDED else ())
        if name in (theirs if owner in SGLANG_OBJECTS else only_theirs) and name not in declared
    }
    assert not undeclared, "\n".join(sorted(undeclared))
