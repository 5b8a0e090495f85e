"""Checks that a fork server sees its children on a kernel that does not list them in /proc."""

import builtins
import os
import subprocess

from sglang_kevlar.runtime.supervisor import forkserver


def open_there(path, *rest, open=open):
    if str(path).endswith("/children"):
        raise FileNotFoundError(path)
    return open(path, *rest)


builtins.open = open_there
assert forkserver.why_not_forkable() is None
child = subprocess.Popen(["sleep", "1000"])
assert forkserver.why_not_forkable() == "the imports have started 1 processes"
child.kill()
os.waitid(os.P_PID, child.pid, os.WEXITED | os.WNOWAIT)
assert forkserver.why_not_forkable() == "the imports have started 1 processes", "nobody has reaped it"
child.wait()
assert forkserver.why_not_forkable() is None
