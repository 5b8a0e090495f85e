"""Asks SGLang which command its cookbook has for a model on this machine's GPUs.

The lookup runs in a child process, because the launcher must not import SGLang or initialise CUDA.
"""

from __future__ import annotations

import importlib.util
import json
import logging
import subprocess
import sys
from pathlib import Path

from sglang_kevlar.upstream import contract

logger = logging.getLogger(__name__)

_TIMEOUT_S = 300.0


def command_for(model: str) -> tuple[list[str], dict[str, str]] | None:
    """The arguments after ``sglang serve``, and the environment variables. None if the cookbook has no command."""
    if not _has_recipes(model):
        return None
    try:
        child = [sys.executable, "-m", "sglang_kevlar.upstream.v1_0.cookbook", model]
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


def _print_command(model: str) -> None:
    if moved := contract.moved("cookbook"):
        raise SystemExit("\n".join(moved))
    from sglang.cli.interactive import _default_recipe, command_argv, recipes_for_this_machine

    recipe = _default_recipe(recipes) if (recipes := recipes_for_this_machine(model)) else None
    print(json.dumps(recipe and {"argv": command_argv(recipe["command"]), "env": recipe["env"]}))


if __name__ == "__main__":
    _print_command(sys.argv[1])
