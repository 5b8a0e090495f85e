"""Forks a child that uses 0.3 s of CPU time. Each of the two prints a line, and then exits after a line of input."""

import os
import time

if os.fork():
    os.wait()
    print("reaped", flush=True)
else:
    while time.process_time() < 0.3:
        pass
    print("busy", flush=True)
input()
