"""Imports SGLang once, and forks an unmodified SGLang server for each request on a Unix socket."""

import gc
import importlib
import json
import multiprocessing
import os
import runpy
import select
import shutil
import signal
import socket
import sys

import sglang_kevlar.runtime.stock  # noqa: F401

# isort: split
import sglang.launch_server
import sglang.srt.entrypoints.http_server
import sglang.srt.managers.scheduler
import sglang.srt.managers.tokenizer_manager

# isort: split
import sglang.srt.managers.detokenizer_manager

import sglang_cpu
from kevlar_testing.e2e import batch_faults, event_per_step, planted_hangs
from kevlar_testing.plugins import lockstep
from sglang_kevlar.runtime.processes.linux import ProcessHandle


def preload() -> None:
    """Do once what would otherwise take most of each server's startup."""
    sglang_cpu.register()  # before the models are imported, as in a server
    importlib.import_module("sglang.srt.models.registry")
    sglang.srt.entrypoints.http_server.app.openapi()  # a router asks for the schema, which FastAPI keeps
    gc.freeze()  # a collection in a fork would visit, and so copy, every inherited object


def main() -> None:
    address, pytest_exit = sys.argv[1], ProcessHandle(int(sys.argv[2])).exit_fd
    preload()
    lockstep.install(sglang.srt.managers.scheduler.Scheduler)
    start_method = multiprocessing.set_start_method
    multiprocessing.set_start_method = lambda method, force=False: start_method("fork", force=True)
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    listener = socket.socket(socket.AF_UNIX)
    listener.bind(address + ".new")
    listener.listen()
    os.rename(address + ".new", address)
    # pytest-xdist kills a worker that is slow to exit, whose exit handlers then do not run.
    while pytest_exit not in select.select([listener, pytest_exit], [], [])[0]:
        connection, _ = listener.accept()
        asked = json.loads(connection.makefile().readline())
        pid = os.fork()
        if pid == 0:
            listener.close()
            connection.close()
            os.setsid()
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)
            log = os.open(asked["log"], os.O_WRONLY | os.O_CREAT | os.O_APPEND)
            os.dup2(log, 1)
            os.dup2(log, 2)
            os.environ.update(asked["environment"])
            if event_per_step.VARIABLE in os.environ:
                event_per_step.install(sglang.srt.managers.tokenizer_manager.TokenizerManager)
            if batch_faults.VARIABLE in os.environ:
                batch_faults.install()
            if planted_hangs.VARIABLE in os.environ:
                planted_hangs.install()
            sys.argv = ["sglang.launch_server", *asked["arguments"]]
            for name in ("sglang_kevlar.runtime.stock", "sglang.launch_server"):
                sys.modules.pop(name)
            try:
                runpy.run_module("sglang_kevlar.runtime.stock", run_name="__main__")
            finally:
                os._exit(1)
        connection.sendall(str(pid).encode())
        connection.close()
    shutil.rmtree(os.path.dirname(address), ignore_errors=True)


if __name__ == "__main__":
    main()
