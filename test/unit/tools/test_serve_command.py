"""``sglang-kevlar serve`` starts what ``sglang serve`` would, and is one of its backends."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

from kevlar_testing.release_lines import needs_1_0_2
from sglang_kevlar import launch_server, serve_command
from sglang_kevlar.upstream.adapter import cookbook, is_1_0_1

pytestmark = pytest.mark.gate


@pytest.fixture
def dry_run(monkeypatch, capsys):
    monkeypatch.setattr(serve_command.signals, "exit_on_signal", lambda: None)
    monkeypatch.setattr(os, "environ", dict(os.environ, MINE="kept"))
    monkeypatch.setattr(launch_server, "run", lambda flags: 0)  # it would ask the model hub
    recipe = (["--model-path", "org/model", "--tp", "8"], {"NEW": "1", "MINE": "theirs"})
    monkeypatch.setattr(cookbook, "command_for", lambda model: recipe if model == "org/model" else None)

    def run(*argv):
        assert serve_command.run([*argv, "--dry-run"]) == 0
        return capsys.readouterr()

    return run


def test_a_model_alone_gets_the_flags_of_the_cookbook(dry_run):
    printed = dry_run("org/model")
    assert printed.out == "sglang-kevlar serve --model-path org/model --tp 8\n"
    assert "NEW=1 MINE=kept --model-path org/model --tp 8" in printed.err
    assert (os.environ["NEW"], os.environ["MINE"]) == ("1", "kept")


@pytest.mark.parametrize("argv", [["org/model", "--port", "1"], ["--model-path", "org/model"], ["other/model"]])
def test_other_commands_get_no_cookbook_flags(dry_run, argv):
    printed = dry_run(*argv)
    assert shlex.split(printed.out)[2:] == serve_command.launch_flags(argv) and not printed.err


def test_the_cookbook_is_read_for_simulated_gpus(monkeypatch, capsys):
    guide = import_module("sglang.cli.interactive" if is_1_0_1() else "sglang.cli.guide")
    recipes = Path(find_spec("sglang").origin).parent / "cli/_commands"
    model = next(
        file.stem.replace("--", "/") for file in sorted(recipes.glob("*--*.json")) if "h200" in file.read_text()
    )
    gpus = next(recipe["gpus"] for recipe in guide._load_recipes(model) if recipe["hw"] == "h200")
    monkeypatch.setattr(guide, "_detect_gpus", lambda: ("NVIDIA H200", gpus))
    cookbook._print_command(model)
    ours = json.loads(capsys.readouterr().out.splitlines()[-1])
    guide.run_guide(model, guide.recipes_for_this_machine(model), dry_run=True)
    theirs = shlex.split("".join(capsys.readouterr()).replace("\\\n", " ").rpartition("sglang serve")[2])
    assert ours["argv"] and ours["argv"] == theirs[: len(ours["argv"])]
    assert cookbook.command_for("nobody/has-a-recipe") is None


@needs_1_0_2("the cookbook has no short names")
@pytest.mark.parametrize("gpus", [(None, 0), ("NVIDIA H200", 8)])
def test_a_short_name_becomes_the_model_that_sglang_would_serve(monkeypatch, capsys, gpus):
    from sglang.cli import guide

    def command_for(name):
        assert cookbook._may_be_short_name(name)
        cookbook._print_command(name)
        return json.loads(capsys.readouterr().out.splitlines()[-1])

    monkeypatch.setattr(guide, "_detect_gpus", lambda: gpus)
    flags = serve_command.launch_flags(command_for("glm-5.3")["argv"])
    assert flags[flags.index("--model-path") + 1] == guide.resolve_model("glm-5.3")
    assert command_for("gpt2") is None


def test_sglang_serve_hands_over_to_our_backend():
    command = [Path(sys.executable).with_name("sglang"), "serve", "org/model", "--model-type", "kevlar", "--version"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0 and "kevlar" in done.stdout.lower(), done.stderr[-2000:]
