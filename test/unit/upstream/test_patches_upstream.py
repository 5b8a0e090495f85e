"""Our patches in the installed SGLang: in effect in every process of ours, and never silently missing."""

from __future__ import annotations

import importlib.util
import json
import os
from pathlib import Path

import pytest

from kevlar_testing import warm

PROGRAMS = Path(__file__).parent.with_name("programs")

pytestmark = [
    pytest.mark.gate,
    pytest.mark.skipif(importlib.util.find_spec("sglang") is None, reason="SGLang is not installed"),
]


def run(*steps: str) -> str:
    """Output of these steps in a process of its own: a module is patched at its first import or never."""
    env = os.environ | {"SGLANG_KEVLAR": "1"}
    done = warm.python(PROGRAMS / "upstream_steps.py", *steps, env=env)
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout.splitlines()[-1]


def test_the_last_event_of_an_ollama_stream_has_its_text() -> None:
    assert json.loads(run("install_patches", "install_shim", "print_ollama_events")) == [["one", " two"]] * 2


def test_a_process_that_sglang_starts_is_patched_by_its_plugin() -> None:
    assert json.loads(run("install_shim", "load_plugins", "print_ollama_events")) == [["one", " two"]] * 2


def test_the_plugin_keeps_a_process_from_running_untrusted_model_code() -> None:
    said = run("install_patches", "install_shim", "load_plugins", "print_untrusted_processor_error")
    assert "trust-remote-code" in said.replace("_", "-")


def test_a_tool_call_that_arrives_in_one_chunk_keeps_its_arguments() -> None:
    found = json.loads(run("install_patches", "install_shim", "print_tool_calls"))
    arguments = {"city": "Paris, France", "days": 3}
    arrays = [found.pop(name) for name in list(found) if name.startswith("array")]
    assert arrays == [[["one", arguments], ["two", arguments]]] * 2
    assert {"qwen", "llama3", "mistral", "hermes", "deepseekv3"} <= found.keys() and len(found) > 12
    assert {name: calls for name, calls in found.items() if calls != [["one", arguments]]} == {}


def test_the_dfly_worker_accepts_the_pools_that_other_draft_workers_get() -> None:
    expected, accepted = json.loads(run("install_patches", "install_shim", "print_dfly_pool_parameters"))
    assert accepted == expected


def test_a_patch_whose_module_was_already_imported_is_named_in_the_error() -> None:
    said = run("install_shim", "import_ollama", "load_plugins", "print_mismatch")
    assert said.startswith("refused:") and "0001-ollama-last-text.patch (sglang.srt.entrypoints.ollama.serving)" in said


def test_a_start_without_the_patches_is_refused() -> None:
    """Simulates `server.main.load_upstream` without `install`, and with our plugin excluded."""
    assert "0001-ollama-last-text.patch" in run("install_shim", "disable_patches", "load_plugins", "print_mismatch")
