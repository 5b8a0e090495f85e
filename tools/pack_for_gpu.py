#!/usr/bin/env python3
"""Runs `scripts/pack_for_gpu.py`, which was also published under this path."""

import os
import sys
from pathlib import Path

if __name__ == "__main__":
    program = Path(__file__).resolve().parents[1] / "scripts/pack_for_gpu.py"
    os.execv(sys.executable, [sys.executable, program, *sys.argv[1:]])
