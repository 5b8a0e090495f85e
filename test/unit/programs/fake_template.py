"""A fork server that forks fake members, after running the behavior that the test assigned."""

import importlib
import os
import socket
import sys

from kevlar_testing.fakes import behaviors
from sglang_kevlar.runtime.processes.process import die_with_parent
from sglang_kevlar.runtime.supervisor import forkserver

die_with_parent()
run_dir = sys.argv[1]
with open(f"{run_dir}/templates", "a") as file:
    file.write(f"{os.getpid()}\n")
behaviors.run(run_dir, "template")
forkserver.MEMBERS = ("fake_member",)
importlib.import_module("fake_member")
forkserver.serve(socket.socket(fileno=int(sys.argv[3])))
