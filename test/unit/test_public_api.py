"""What docs/reference/api.md lists exists, and works. `test_public_variables.py` has the variables."""

from __future__ import annotations

import ast
import importlib.util
import json
import logging
import pkgutil
import re
import tomllib
from http import HTTPStatus
from pathlib import Path
from typing import Any, get_args
from unittest import mock

import pytest
from fastapi import FastAPI

from kevlar_testing import monitoring
from kevlar_testing.api_page import first_column, table
from kevlar_testing.fakes import metrics_steps
from sglang_kevlar import __main__ as cli
from sglang_kevlar.config import support_matrix
from sglang_kevlar.core.failure import Failure
from sglang_kevlar.core.marks import Mark
from sglang_kevlar.devices.server_plugin import DevicesPlugin
from sglang_kevlar.engine import to_flags
from sglang_kevlar.http_common import error_formats, probe_paths
from sglang_kevlar.http_common.error_formats import Framing
from sglang_kevlar.integrity.service import IntegrityService
from sglang_kevlar.observability import dashboard, events
from sglang_kevlar.observability.metrics import NoMetrics
from sglang_kevlar.router.workers.discovery import routes as workers
from sglang_kevlar.server import endpoints, tracing
from sglang_kevlar.server.feature_switches import SwitchesPlugin
from sglang_kevlar.streams.resumable import endpoints as stream_endpoints
from sglang_kevlar.weights import trainer_routes
from sglang_kevlar.weights.policy_versions import VersionConstraint, parse_constraint

ROOT = Path(__file__).resolve().parents[2]


def test_listed_python_names_can_be_imported() -> None:
    for (module,), names, _ in table("Python"):
        # A module without names is a plug-in, which imports only where its framework is installed.
        assert importlib.util.find_spec(module) is not None
        for name in names:
            pkgutil.resolve_name(f"{module}:{name}")


def test_entry_points_can_be_called() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    for group in (project["scripts"], *project["entry-points"].values()):
        assert all(callable(pkgutil.resolve_name(name)) for name in group.values())


def test_the_page_lists_exactly_the_subcommands() -> None:
    assert set(first_column("Commands")) == {f"sglang-kevlar {name}" for name in cli._COMMANDS}


@pytest.mark.parametrize("module", [row[1][0].removeprefix("python -m ") for row in table("Commands")])
def test_listed_modules_can_be_run(module: str) -> None:
    spec = importlib.util.find_spec(module)
    if spec is not None and spec.submodule_search_locations is not None:
        spec = importlib.util.find_spec(f"{module}.__main__")
    assert spec is not None and spec.origin is not None
    assert 'if __name__ == "__main__":' in Path(spec.origin).read_text()


def test_the_page_lists_exactly_the_routes_that_are_added() -> None:
    app = FastAPI(openapi_url=None)
    manager = mock.Mock(**{"server_args.model_path": "model"})
    with mock.patch.object(endpoints, "remove_routes"):  # This app has no routes of SGLang to replace.
        endpoints.install(app, manager, health_timeout=1)
    for module in (stream_endpoints, trainer_routes):
        module.install(app, manager)
    workers.install(app, manager, FastAPI.add_api_route)
    IntegrityService(NoMetrics()).add_routes(app, FastAPI.add_api_route)
    for plugin in (SwitchesPlugin, DevicesPlugin):
        plugin.add_routes(mock.Mock(), app)
    routes = {
        f"{method} {route.path.replace('device:path', 'device')}" for route in app.routes for method in route.methods
    }
    routes |= {f"GET {path}" for path in (dashboard.PATH, *probe_paths.ROUTER_ALIASES)}  # middleware serves these
    assert set(first_column("HTTP routes")) == routes


def test_listed_headers_are_strings_in_the_code() -> None:
    """The tests of each header's feature send or read it. A comment or a docstring does not count here."""
    unused = {name.lower() for name in first_column("Headers")}
    for file in (ROOT / "python/sglang_kevlar").rglob("*.py"):
        text = file.read_text().lower()
        if any(f'"{name}"' in text for name in unused):  # parsing every file would take seconds
            strings = (node.value for node in ast.walk(ast.parse(file.read_text())) if isinstance(node, ast.Constant))
            unused -= {(each.decode("latin-1") if isinstance(each, bytes) else str(each)).lower() for each in strings}
    assert not unused


def fields_in(place: str) -> set[str]:
    """The listed JSON fields of the object that the column "where" names first."""
    return {name for names, where, _ in table("JSON fields") if where[0] == place for name in names}


def keys_written_by(*modules: str) -> set[str]:
    """The constant keys of the modules' dictionary displays, assignments to items, and calls of ``update``."""
    keys: list[Any] = []
    for module in modules:
        for node in ast.walk(ast.parse((ROOT / "python/sglang_kevlar" / module).read_text())):
            match node:
                case ast.Dict():
                    keys += [key.value for key in node.keys if isinstance(key, ast.Constant)]
                case ast.Subscript(slice=ast.Constant(key), ctx=ast.Store()):
                    keys.append(key)
                case ast.Call(func=ast.Attribute(attr="update")):
                    keys += [keyword.arg for keyword in node.keywords]
    return set(keys)


def test_each_place_of_a_listed_json_field_has_a_test_below() -> None:
    places = {where[0] for _, where, _ in table("JSON fields")}
    assert places == {"error", "weight_version", "kevlar", "meta_info", "meta_info.kevlar"}


def test_an_error_has_exactly_the_listed_fields() -> None:
    failure = Failure(HTTPStatus.SERVICE_UNAVAILABLE, "no replica", kind="no_group")
    responses = [error_formats.error_body(framing, failure) for framing in (Framing.OPENAI, Framing.RESPONSES)]
    for body in (*responses, bytes(error_formats.own_refusal(failure).body)):
        assert json.loads(body)["error"].keys() == fields_in("error")


def test_each_listed_field_of_a_weight_version_takes_effect() -> None:
    constraint = parse_constraint(dict.fromkeys(fields_in("weight_version"), 3))
    assert constraint == VersionConstraint(least="3", exact="3", wait=3.0)


def test_the_page_lists_exactly_the_marks() -> None:
    assert fields_in("kevlar") == set(get_args(Mark))


def test_the_listed_fields_of_meta_info_are_written() -> None:
    assert fields_in("meta_info.kevlar") <= keys_written_by("server/output_mixin.py")
    written = keys_written_by("server/output_mixin.py", "weights/version_gate.py")
    assert fields_in("meta_info") <= {*written, "weight_versions"}  # SGLang writes that one


def test_each_listed_metric_is_exported_with_its_labels(tmp_path: Path) -> None:
    done = metrics_steps.run(["start", "record_every_metric", "record_rare_events", "scrape"], tmp_path)
    assert done.returncode == 0, done.stderr
    exported = monitoring.exposed(done.stdout)
    for listed in first_column("Prometheus metrics", "metrics.md"):
        name, *labels = re.findall(r"\w+", f"sglang_kevlar_{listed}")
        found = exported.get(name, exported.get(f"{name}_count"))  # a histogram has only suffixed samples
        assert found is not None and found >= set(labels), listed


def test_an_event_is_json_on_the_listed_logger(caplog: pytest.LogCaptureFixture) -> None:
    logger = logging.getLogger("sglang_kevlar.events")
    with caplog.at_level(logging.INFO, logger.name), mock.patch.object(logger, "handle") as handle:
        events.FailoverEvents(NoMetrics()).refused("a", "invalid", "a reason")
    assert json.loads(handle.call_args.args[0].getMessage())["event"] == "refused"


def test_a_migration_adds_the_listed_span() -> None:
    context = mock.Mock()
    tracing.redirect_span(context, mock.Mock(stall_s=0.5))
    assert context.trace_slice.call_args.args[0].slice_name == "kevlar_redirect"


@pytest.mark.parametrize(
    ("arguments", "flags"),
    [
        ({"model_path": Path("/m"), "tp_size": 2, "port": 0}, ["--model-path", "/m", "--tp-size", "2", "--port", "0"]),
        ({"enable_lora": True, "disable_radix_cache": False, "port": None}, ["--enable-lora"]),
        ({"json_model_override_args": {"a": 1}}, ["--json-model-override-args", '{"a": 1}']),
        ({"numa_node": [0, 1], "peers": ("a",), "empty": []}, ["--numa-node", "0", "1", "--peers", "a", "--empty"]),
        ({"lora_paths": {"a": "/p"}}, ["--lora-paths", '{"lora_name": "a", "lora_path": "/p"}']),
        ({"lora_paths": ["/p", "b=/q", {"lora_name": "c"}]}, ["--lora-paths", "/p", "b=/q", '{"lora_name": "c"}']),
    ],
)
def test_to_flags_gives_each_flag_and_value_as_separate_items(arguments: dict[str, Any], flags: list[str]) -> None:
    assert to_flags(arguments) == flags


def test_support_matrix_prints_its_tables_and_updates_a_document(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    assert support_matrix.main(["--markdown"]) == 0
    tables = capsys.readouterr().out
    assert tables.startswith("| Refused |")
    document = tmp_path / "flags.md"
    layout = f"intro\n{support_matrix.BEGIN}\n{{}}{support_matrix.END}\noutro\n"
    document.write_text(layout.format("stale\n"))
    assert support_matrix.main(["--update", str(document)]) == 0
    assert document.read_text() == layout.format(tables)


def test_support_matrix_leaves_a_document_without_markers_unchanged(tmp_path: Path) -> None:
    document = tmp_path / "notes.md"
    document.write_text("notes")
    with pytest.raises(SystemExit, match="has no lines"):
        support_matrix.main(["--update", str(document)])
    assert document.read_text() == "notes"
