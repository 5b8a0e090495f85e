"""Writes three lines to standard output, which is copied into the given directory."""

import os
import sys
import time

from sglang_kevlar.runtime.launcher.output import copied

with copied(sys.argv[1]):
    for _ in range(3):
        os.write(1, b"line\n")
        time.sleep(0.1)
