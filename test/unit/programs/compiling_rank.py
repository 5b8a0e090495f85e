"""A rank that waits for its compiler, a busy child that exits when the rank does."""

import os
import subprocess
import sys

if sys.argv[1:] == ["compiler"]:
    parent = os.getppid()
    while os.getppid() == parent:
        pass
else:
    subprocess.run([sys.executable, __file__, "compiler"])
