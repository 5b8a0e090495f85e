"""The command ``sglang-kevlar``, which is also ``python -m sglang_kevlar``."""

from __future__ import annotations

import pkgutil
import sys
from collections.abc import Sequence

_HELP = """usage: sglang-kevlar COMMAND [arguments]

Fault-tolerant LLM serving for SGLang.

commands:
  serve MODEL [flags]    start a server; takes most flags of `sglang serve`, and --worker-groups N
  serve --demo [flags]   start a server with a small demo model
  router --worker-urls URL ...
                         route to unmodified SGLang servers, with failover
  worker-group --join HOST:PORT
                         start a model replica on this host, which joins a server on another host
  ctl                    control a running server: status, drain, restart, update weights
  verify MODEL [flags]   compare with unmodified SGLang when a replica is killed or hangs, and write a report
  verify --worker-urls URL ...
                         test which streams of running SGLang servers the router can resume; kills nothing
  chaos SCENARIO         inject faults into a staging server under load, and check the responses
  install-engine         install SGLang for this machine, with a GPU or without

`sglang-kevlar COMMAND --help` describes a command. `sglang-kevlar --version` prints the installed versions.
"""


#: The function of each command. Only the chosen one is imported, so --help and --version are instant, and only commands
#: that serve need SGLang.
_COMMANDS = {
    "serve": "serve_command:run",
    "router": "launch_router:run",
    "worker-group": "launch_worker_group:run",
    "ctl": "ctl.__main__:main",
    "verify": "verify.__main__:main",
    "chaos": "chaos.__main__:main",
    "install-engine": "install_engine.__main__:main",
}


def main(argv: Sequence[str] | None = None) -> int:
    """Run the command. Returns the exit status."""
    given = list(sys.argv[1:] if argv is None else argv)
    if not given or given[0] in ("-h", "--help", "help"):
        print(_HELP, end="")
        return 0 if given else 2
    if given[0] in ("--version", "version"):
        from sglang_kevlar.runtime.launcher.main import version_text

        print(version_text())
        return 0
    command = _COMMANDS.get(given[0])
    if command is None:
        print(f"sglang-kevlar: error: no command {given[0]!r}; there are {', '.join(_COMMANDS)}", file=sys.stderr)
        return 2
    return pkgutil.resolve_name(f"sglang_kevlar.{command}")(given[1:])


if __name__ == "__main__":
    sys.exit(main())
