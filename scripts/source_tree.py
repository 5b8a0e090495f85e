"""Look up SGLang's definitions in its source files, so that `contract` can check a release that is not installed."""

from __future__ import annotations

import ast
import gc
import re
from collections import Counter
from collections.abc import Iterator
from functools import cached_property
from pathlib import Path

from sglang_kevlar.upstream.contract import Shape
from sglang_kevlar.upstream.state import REQ_CONSTRUCTORS

_Function = ast.FunctionDef | ast.AsyncFunctionDef
#: How many imports to follow from module to module when looking for a name. This also ends the search in a cycle.
_MAX_HOPS = 8
_ROUTE = re.compile(r"""^@(?:app|router)\.(?!exception_handler|middleware)\w+\(\s*"(/[^"]*)\"""", re.MULTILINE)


class SourceTree:
    """Has the interface of ``contract.InstalledSource``. ``root`` is a directory that contains ``sglang/``."""

    def __init__(self, root: Path) -> None:
        self._root = root
        self._modules: dict[str, ast.Module | None] = {}
        self._attributes_of: dict[tuple[str, str], frozenset[str]] = {}

    def shape(self, module: str, name: str) -> Shape:
        if self._tree(module) is None:
            raise LookupError("module does not exist")
        if not name:
            return Shape()
        if (module, name) == ("sglang.srt.server_args", "ServerArgs"):
            return Shape(fields=self.server_args_fields | self._attributes(module, "ServerArgs"))
        owner, _, member = name.rpartition(".")
        node = self._member(module, owner, member) if owner else self._top_level(module, member)
        if node is None:
            raise LookupError("does not exist")
        where, definition = node
        if isinstance(definition, ast.ClassDef):
            return self._class_shape(where, definition)
        if isinstance(definition, (ast.FunctionDef, ast.AsyncFunctionDef)):
            return _function_shape(definition)
        return Shape(value=_constant(definition))

    @cached_property
    def server_args_fields(self) -> frozenset[str]:
        """The fields of ``ServerArgs``.

        SGLang makes that class at run time, from the classes in ``arg_groups/fields``.
        """
        names: set[str] = set()
        for cls in self._flag_groups():
            for node in cls.body:
                if (
                    isinstance(node, ast.AnnAssign)
                    and isinstance(node.target, ast.Name)
                    and "ClassVar" not in (text := ast.unparse(node.annotation))
                    # SGLang computes `Derived` values, which are not fields.
                    and "Derived(" not in text
                    and "Derived(" not in (ast.unparse(node.value) if node.value else "")
                ):
                    names.add(node.target.id)
        return frozenset(names)

    def _flag_groups(self) -> Iterator[ast.ClassDef]:
        for file in sorted((self._root / "sglang/srt/arg_groups/fields").glob("*.py")):
            yield from self._classes(f"sglang.srt.arg_groups.fields.{file.stem}")
        # A model may declare flags beside its configuration.
        for node in (self._tree("sglang.srt.server_args") or ast.Module([], [])).body:
            if isinstance(node, ast.ImportFrom) and (module := node.module or "").startswith("sglang.srt.configs."):
                for cls in self._classes(module):
                    if cls.name in (alias.name for alias in node.names) and ": A[" in ast.unparse(cls):
                        yield cls

    def _classes(self, module: str) -> list[ast.ClassDef]:
        return [node for node in (self._tree(module) or ast.Module([], [])).body if isinstance(node, ast.ClassDef)]

    def state(self) -> dict[str, set[str]]:
        """The names of each kind that `upstream.state` lists."""
        messages = "sglang.srt.managers.io_struct"
        of_request = self._fields(messages, "TokenizedGenerateReqInput")
        constructors = [self._member("sglang.srt.managers.schedule_batch", "Req", name) for name in REQ_CONSTRUCTORS]
        types = [cls for cls in self._classes(messages) if not any("Enum" in ast.unparse(base) for base in cls.bases)]
        return {
            "fields": of_request | self._fields("sglang.srt.sampling.sampling_params", "SamplingParams"),
            "chunks": of_request,
            "attributes": {name for _, method in filter(None, constructors) for name in _assigned(method)},
            "messages": {cls.name for cls in types if not cls.name.endswith("ReqOutput")},
            "routes": set(self._routes()),
        }

    def _fields(self, module: str, name: str) -> set[str]:
        return {
            node.target.id
            for _, cls in self._with_bases(module, name)
            for node in cls.body
            if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name)
        }

    def _routes(self) -> Iterator[str]:
        """The paths of the HTTP server's routes, except those that an environment variable sets."""
        for file in sorted((self._root / "sglang/srt/entrypoints").glob("*.py")):
            if "FastAPI(" not in (text := file.read_text()) or file.name == "http_server.py":
                yield from _ROUTE.findall(text)

    def is_mentioned_twice(self, name: str) -> bool:
        """Whether SGLang's source has a name more than once. Otherwise nothing calls the function that it defines."""
        return self._words[name] > 1

    @cached_property
    def _words(self) -> Counter[str]:
        words: Counter[str] = Counter()
        for file in (self._root / "sglang").rglob("*.py"):
            if "multimodal_gen" not in file.parts:
                words.update(re.findall(r"\w{4,}", file.read_text()))
        return words

    def _tree(self, module: str) -> ast.Module | None:
        if module not in self._modules:
            base = self._root / module.replace(".", "/")
            files = [file for file in (base.with_name(base.name + ".py"), base / "__init__.py") if file.is_file()]
            self._modules[module] = _parse(files[0]) if files else None
        return self._modules[module]

    def _top_level(self, module: str, name: str, hops: int = 0) -> tuple[str, ast.stmt] | None:
        """Find the definition of ``name``, also through imports and in conditional blocks. Returns its module, too."""
        tree = self._tree(module)
        if tree is None or hops > _MAX_HOPS:
            return None
        imported: tuple[str, ast.stmt] | None = None
        for node in _statements(tree.body):
            if isinstance(node, (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)) and node.name == name:
                return module, node
            if isinstance(node, (ast.Assign, ast.AnnAssign)) and name in _targets(node):
                return module, node
            if isinstance(node, ast.Import) and any((a.asname or a.name.partition(".")[0]) == name for a in node.names):
                return module, node
            if isinstance(node, ast.ImportFrom) and imported is None:
                source = self._absolute(module, node)
                for alias in node.names:
                    if (alias.asname or alias.name) == name:
                        known = source.partition(".")[0] == module.partition(".")[0]
                        # A name from another package is assumed to exist as long as it is imported.
                        imported = self._top_level(source, alias.name, hops + 1) if known else (module, node)
                    elif alias.name == "*":
                        imported = self._top_level(source, name, hops + 1)
        return imported

    def _absolute(self, module: str, node: ast.ImportFrom) -> str:
        if not node.level:
            return node.module or ""
        is_package = (self._root / module.replace(".", "/") / "__init__.py").is_file()
        parts = module.split(".")
        parts = parts[: len(parts) - node.level + (1 if is_package else 0)]
        return ".".join([*parts, *([node.module] if node.module else [])])

    def _member(self, module: str, owner: str, name: str) -> tuple[str, ast.stmt] | None:
        for where, cls in self._with_bases(module, owner):
            for node in _statements(cls.body):
                if isinstance(node, (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)) and node.name == name:
                    return where, node
                if isinstance(node, (ast.Assign, ast.AnnAssign)) and name in _targets(node):
                    return where, node
        return None

    def _with_bases(self, module: str, name: str, hops: int = 0) -> list[tuple[str, ast.ClassDef]]:
        if hops > _MAX_HOPS or (found := self._top_level(module, name)) is None:
            return []
        where, cls = found
        if not isinstance(cls, ast.ClassDef):
            return []
        chain = [(where, cls)]
        for base in cls.bases:
            base = base.value if isinstance(base, ast.Subscript) else base
            if isinstance(base, ast.Name):
                chain += self._with_bases(where, base.id, hops + 1)
        return chain

    def _attributes(self, module: str, name: str) -> frozenset[str]:
        """The members of a class and its bases, and the attributes that their methods assign."""
        key = (module, name)
        if key not in self._attributes_of:
            names: set[str] = set()
            for _, cls in self._with_bases(module, name):
                names |= _members(cls)
            self._attributes_of[key] = frozenset(names)
        return self._attributes_of[key]

    def _class_shape(self, module: str, cls: ast.ClassDef) -> Shape:
        fields = self._attributes(module, cls.name)
        constructor = self._member(module, cls.name, "__init__")
        if constructor is not None and isinstance(constructor[1], _Function):
            call = _function_shape(constructor[1])
            return Shape(parameters=(call.parameters or ())[1:], open_ended=call.open_ended, fields=fields)
        # A class without a constructor is a record, whose annotated fields are the parameters.
        parameters = tuple(
            node.target.id
            for _, base in reversed(self._with_bases(module, cls.name))
            for node in base.body
            if isinstance(node, ast.AnnAssign) and isinstance(node.target, ast.Name)
        )
        return Shape(parameters=parameters, fields=fields)


def _parse(file: Path) -> ast.Module:
    """Parse with the garbage collector off: it would free nothing, and take half of the time."""
    enabled = gc.isenabled()
    gc.disable()
    try:
        return ast.parse(file.read_bytes())
    finally:
        if enabled:
            gc.enable()


def _statements(body: list[ast.stmt]) -> list[ast.stmt]:
    """The statements of ``body``, and those inside of ``if`` and ``try`` blocks."""
    flat: list[ast.stmt] = []
    for node in body:
        flat.append(node)
        if isinstance(node, ast.If):
            flat += _statements(node.body) + _statements(node.orelse)
        elif isinstance(node, ast.Try):
            flat += _statements(node.body) + _statements(node.orelse)
            for handler in node.handlers:
                flat += _statements(handler.body)
    return flat


def _members(cls: ast.ClassDef) -> set[str]:
    names: set[str] = set()
    for node in _statements(cls.body):
        if isinstance(node, (ast.ClassDef, ast.FunctionDef, ast.AsyncFunctionDef)):
            names.add(node.name)
            names |= _assigned(node)
        elif isinstance(node, (ast.Assign, ast.AnnAssign)):
            names |= _targets(node)
    return names


def _assigned(node: ast.AST) -> set[str]:
    attributes = (inner for inner in ast.walk(node) if isinstance(inner, ast.Attribute))
    return {attribute.attr for attribute in attributes if isinstance(attribute.ctx, ast.Store)}


def _targets(node: ast.Assign | ast.AnnAssign) -> set[str]:
    targets = node.targets if isinstance(node, ast.Assign) else [node.target]
    return {name.id for target in targets for name in ast.walk(target) if isinstance(name, ast.Name)}


def _function_shape(node: _Function) -> Shape:
    arguments = node.args
    names = [a.arg for a in (*arguments.posonlyargs, *arguments.args, *arguments.kwonlyargs)]
    if any(isinstance(d, ast.Name) and d.id == "property" for d in node.decorator_list):
        return Shape()
    return Shape(parameters=tuple(names), open_ended=arguments.kwarg is not None)


def _constant(node: ast.stmt) -> str | int | None:
    value = node.value if isinstance(node, (ast.Assign, ast.AnnAssign)) else None
    return value.value if isinstance(value, ast.Constant) and isinstance(value.value, (str, int)) else None
