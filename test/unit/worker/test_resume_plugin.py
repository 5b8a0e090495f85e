"""Our hooks in SGLang are applied only when enabled, and are never silently missing."""

from __future__ import annotations

import importlib.util
import os
from pathlib import Path

import pytest

from kevlar_testing import warm

PROGRAMS = Path(__file__).parent.with_name("programs")

pytestmark = [
    pytest.mark.gate,
    pytest.mark.skipif(importlib.util.find_spec("sglang") is None, reason="SGLang is not installed"),
]


def run(*steps: str, enabled: bool = True) -> str:
    """Run these steps in a new process, because hooks cannot be removed. Returns the output."""
    env = os.environ | {"SGLANG_KEVLAR": "1" if enabled else "0"}
    done = warm.python(PROGRAMS / "upstream_steps.py", "install_shim", "import_plugin", *steps, env=env)
    assert done.returncode == 0, done.stderr[-3000:]
    return done.stdout


def test_hooks_are_applied_and_verified() -> None:
    out = run("set_metrics_directory", "load_plugins", "verify", "print_applied_hooks", "print_metrics_file_replaced")
    assert out.count("True") > 1 and "False" not in out


def test_hooks_are_not_applied_when_the_plugin_is_disabled() -> None:
    out = run("load_plugins", "print_applied_hooks", enabled=False)
    assert "False" in out and "True" not in out


def test_a_hook_that_did_not_apply_is_named() -> None:
    out = run("remove_hook_target", "try_to_load_plugins", "print_mismatch")
    assert "refused:" in out and "_relay_forward_payload" in out and "_accept_grammar_tokens" not in out
