"""A parent that exits before its child calls die_with_parent. A child that survives creates the given file."""

import sys
import time
from pathlib import Path

from sglang_kevlar.runtime.processes.process import die_with_parent, spawn

role, survived = sys.argv[1:]
if role == "parent":
    print(spawn("x", [sys.executable, __file__, "child", survived]).pid)
else:
    time.sleep(1)
    die_with_parent()
    Path(survived).touch()
    time.sleep(1000)
