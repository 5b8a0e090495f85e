"""A rank that needs a kernel: it takes the file lock, and runs the given compiler while holding the lock."""

import fcntl
import subprocess
import sys
import time

lock, *compiler = sys.argv[1:]
with open(lock, "w") as file:
    fcntl.flock(file, fcntl.LOCK_EX)
    if compiler:
        subprocess.run(compiler)
time.sleep(600)
