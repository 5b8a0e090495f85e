"""Command-line handling that the benchmarks share."""

from __future__ import annotations

import argparse
import os
from pathlib import Path

#: The interpreter of the virtual environment with sglang-router, which is kept apart from SGLang's dependencies.
ROUTER_PYTHON = Path(os.environ.get("KEVLAR_ROUTERS", Path(__file__).parents[1] / ".venv/routers")) / "bin/python"


def parse_with_quick(parser: argparse.ArgumentParser, **quick_defaults: object) -> argparse.Namespace:
    """Add ``--quick`` and parse the command line.

    ``quick_defaults`` replace the parser's defaults in a quick run. Options on the command line still take precedence.
    """
    parser.add_argument("--quick", action="store_true", help="a smoke test: the shortest run, without usable figures")
    if parser.parse_args().quick:
        parser.set_defaults(**quick_defaults)
    return parser.parse_args()
