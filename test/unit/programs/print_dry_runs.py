"""Each argument is a command as JSON: a module and its arguments. Prints each one's exit status and messages as JSON.

Each runs in a fork, because the preparation of a launch changes its process.
"""

import json
import os
import runpy
import sys
import tempfile
import traceback


def run(module: str, arguments: list[str]) -> int:
    sys.argv = [module, *arguments]
    try:
        runpy.run_module(module, run_name="__main__")
    except SystemExit as end:
        return int(end.code or 0)
    except BaseException:
        traceback.print_exc()
    return 1


for module, *arguments in map(json.loads, sys.argv[1:]):
    with tempfile.TemporaryFile("w+") as output:
        if (pid := os.fork()) == 0:
            os.dup2(output.fileno(), 1)
            os.dup2(output.fileno(), 2)
            status = run(module, arguments)
            sys.stdout.flush()
            os._exit(status)
        status = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
        output.seek(0)
        print(json.dumps([status, output.read()]), flush=True)
