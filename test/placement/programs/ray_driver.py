"""Runs the Ray example with two worker groups, each of which is the given stand-in program."""

import runpy
import sys

example_path, child, address, directory, status = sys.argv[1:]
example = runpy.run_path(example_path)
example["main"](
    ["--address", address, "--groups", "2", "--patience", "50", "--join", "front:31000", "--", "--standby"],
    [sys.executable, child, directory, status],
)
