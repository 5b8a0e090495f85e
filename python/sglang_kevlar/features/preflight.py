"""What a launch refuses outside its preparation, for ``--dry-run``. Imports no SGLang.

A launch finds these mistakes when it binds a port, creates a directory or starts its frontend, and a dry run does none
of that. A port that is taken, or a directory that is missing or not writable, may be different when the launch comes.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from pathlib import Path

from sglang_kevlar.config import cli, given_flags
from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.http_common import certificates
from sglang_kevlar.runtime.launcher import listeners
from sglang_kevlar.runtime.processes import run_dir

_TLS_FLAGS = ("--ssl-certfile", "--ssl-keyfile", "--ssl-keyfile-password", "--ssl-ca-certs")


def check_frontend(kevlar: KevlarArgs, upstream_argv: Sequence[str]) -> None:
    """For every launch that serves HTTP. Raises LaunchRefusedError, or exits with 2 where the launch would."""
    if kevlar.log_dir is not None:
        _check_log_dir(Path(kevlar.log_dir))
    if problem := listeners.clash(listeners.known_listeners(kevlar, upstream_argv)):
        raise LaunchRefusedError(problem)
    try:
        certificates.check_served(*(given_flags.value(upstream_argv, flag) for flag in _TLS_FLAGS))
    except OSError as error:
        raise LaunchRefusedError(str(error)) from error


def check_run_dir(kevlar: KevlarArgs) -> None:
    """For every launch but a router in relay mode, which has none. Raises LaunchRefusedError."""
    if kevlar.run_dir is None:
        return
    try:
        run_dir.check(kevlar.run_dir, kevlar.worker_groups)
    except run_dir.RunDirError as error:
        raise LaunchRefusedError(str(error)) from error


def _check_log_dir(directory: Path) -> None:
    for path in (directory, *directory.parents):
        if os.path.isfile(path):
            cli.refuse(f"argument --log-dir: {path} is not a directory")
