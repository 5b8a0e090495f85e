"""Runs the command in its arguments, unless that would ignore the keys in its environment, or has an empty API key."""

import importlib
import os
import sys

EXIT_CONFIG = 78


def refuse(why: str) -> None:
    print(f"sglang-kevlar: error: {why}", file=sys.stderr)
    sys.exit(EXIT_CONFIG)


try:
    importlib.import_module("sglang_kevlar.config.api_keys")
except ImportError as error:
    refuse(
        "this image does not read API keys from the environment, so it would run without them. "
        f"Set image.tag to a build of the same checkout as the chart, or of a later one. ({error})"
    )
if os.environ.get("SGLANG_KEVLAR_API_KEY", "unset").strip() == "":
    refuse("the Secret's api-key is empty, so clients would need no key. Fill it, or set auth.requireApiKey=false.")
os.execvp(sys.argv[1], sys.argv[1:])
