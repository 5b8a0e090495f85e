"""``--stock``: runs SGLang's own server, as ``python -m sglang.launch_server FLAGS`` or ``sglang serve FLAGS`` does.

The arguments are ``FLAGS`` or ``serve FLAGS``. `config.cli.exec_stock_server` starts this module.

This module is needed because a CPU build of torch cannot import torchvision without our shim, and because SGLang does
not find the compiler that pip brings. SGLang's child processes import the main module again, so they get the shim, too.
SGLang also takes keys only as flags, which it gets here without their appearing on the process's command line.
"""

from __future__ import annotations

import os
import runpy
import sys
from importlib.metadata import entry_points

from sglang_cpu import torchvision_shim
from sglang_kevlar.config import api_keys, cli, cuda_toolkit, flag_errors, given_flags, secret_flags

torchvision_shim.install()


def with_keys(argv: list[str]) -> list[str]:
    """``argv`` with the keys from the environment. As in our server, a flag or the --config file takes precedence."""
    argv = secret_flags.restored(argv)
    for field in api_keys.SERVER_KEYS:
        key, flag = api_keys.from_environment(field), cli.option(field)
        if key and not given_flags.value(argv, flag):
            argv.append(f"{flag}={key}")
    return argv


def main() -> None:
    os.environ.update(cuda_toolkit.variables(os.environ))
    sys.argv[1:] = with_keys(sys.argv[1:])
    with flag_errors.accepting_extra_flags(dropped=()):
        if sys.argv[1:2] == ["serve"]:
            entry_points(group="console_scripts")["sglang"].load()()
        else:
            runpy.run_module("sglang.launch_server", run_name="__main__")


if __name__ == "__main__":
    main()
