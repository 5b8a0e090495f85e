#!/usr/bin/env python3
"""Runs `benchmark/stall.py`, which was also published under this path."""

import os
import sys
from pathlib import Path

if __name__ == "__main__":
    program = Path(__file__).resolve().parents[1] / "benchmark/stall.py"
    os.execv(sys.executable, [sys.executable, program, *sys.argv[1:]])
