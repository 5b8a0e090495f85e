"""Asks SGLang which command its cookbook has for a model on this machine's GPUs.

The lookup runs in a child process, because the launcher must not import SGLang or initialise CUDA.
"""

from __future__ import annotations

import importlib.util
import json
import logging
import os
import subprocess
import sys
from pathlib import Path

from sglang_kevlar.upstream import contract
from sglang_kevlar.upstream.adapter import is_1_0_1

logger = logging.getLogger(__name__)

_TIMEOUT_S = 300.0


def command_for(model: str) -> tuple[list[str], dict[str, str]] | None:
    """The arguments after ``sglang serve``, and the environment variables. None if the cookbook has no command."""
    if not _has_recipes(model) and not _may_be_short_name(model):
        return None
    try:
        child = [sys.executable, "-m", "sglang_kevlar.upstream.adapter.cookbook", model]
        done = subprocess.run(child, stdout=subprocess.PIPE, text=True, timeout=_TIMEOUT_S, check=True)
        found = json.loads(done.stdout.splitlines()[-1])
    except (OSError, subprocess.SubprocessError, ValueError, IndexError) as error:
        logger.warning(
            "SGLang's cookbook could not be read (%s), so %s starts with default flags. `sglang serve %s --dry-run` "
            "prints the cookbook's flags.",
            error,
            model,
            model,
        )
        return None
    return None if found is None else (found["argv"], found["env"])


def _has_recipes(model: str) -> bool:
    """A cheap test, which saves the child process for most models. True if SGLang has moved the recipes."""
    spec = importlib.util.find_spec("sglang")
    assert spec is not None and spec.origin is not None
    recipes = Path(spec.origin).parent / "cli" / "_commands"
    return not recipes.is_dir() or f"{model.replace('/', '--')}.json" in {file.name for file in recipes.iterdir()}


def _may_be_short_name(model: str) -> bool:
    """Whether SGLang would look the name up among the cookbook's models, as it does for ``qwen4:fp8``."""
    return not is_1_0_1() and "/" not in model and not os.path.exists(model)


def _print_command(model: str) -> None:
    if moved := contract.moved("cookbook"):
        raise SystemExit("\n".join(moved))
    guide = importlib.import_module("sglang.cli.interactive" if is_1_0_1() else "sglang.cli.guide")
    path = model
    if _may_be_short_name(model):
        found, _error = guide.try_resolve_model(model)
        path = found or model  # a name that the cookbook lacks may be a model on the hub, such as gpt2

    command = None
    if recipes := guide.recipes_for_this_machine(path):
        recipe = guide._default_recipe(recipes)
        command = {"argv": guide.command_argv(recipe["command"]), "env": recipe["env"]}
    elif path != model:
        command = {"argv": ["--model-path", path], "env": {}}
    print(json.dumps(command))


if __name__ == "__main__":
    _print_command(sys.argv[1])
