"""Runs a child that uses CPU time, then waits for a line of input."""

import subprocess
import sys

subprocess.run([sys.executable, "-c", "sum(range(20_000_000))"])
input()
