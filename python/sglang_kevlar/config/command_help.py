"""The two levels of help of the commands with many flags: ``--help`` fits two screens, and ``--help-all`` has all."""

from __future__ import annotations

import signal
import textwrap
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass

_WIDTH = 80
_FLAG_COLUMN_WIDTH = 30
#: A shorter prefix of --help is also a prefix of --host.
_SHORTEST_ABBREVIATION = "--he"


def _is_prefix(token: str, flag: str) -> bool:
    return token.startswith(_SHORTEST_ABBREVIATION) and flag.startswith(token)


def _asks_for_all(token: str) -> bool:
    return _is_prefix(token, "--help-all") and not _is_prefix(token, "--help")


def is_requested(argv: Iterable[str]) -> bool:
    """Whether ``argv`` has ``-h``, ``--help`` or ``--help-all``. The last two may be abbreviated, as in argparse."""
    return any(token == "-h" or _is_prefix(token, "--help-all") for token in argv)


@dataclass(frozen=True, kw_only=True)
class CommandHelp:
    """What one command prints for ``--help`` and ``--help-all``."""

    usage: str
    description: str
    #: The flags that most users set, each with its value's name, and a summary. The flag reference has the details.
    common_flags: Mapping[str, str]
    #: Lines of a shell command, which are printed as they are.
    example: Sequence[str]
    #: Completes the sentence "--help-all lists ...".
    other_flags: str

    def short_text(self) -> str:
        lines = [f"usage: {self.usage}", "", _wrap(self.description), "", "common flags:"]
        for flag, summary in self.common_flags.items():
            lines.append(_wrap(summary, f"  {flag}  ".ljust(_FLAG_COLUMN_WIDTH), " " * _FLAG_COLUMN_WIDTH))
        lines += ["", "example:", *(f"  {line}" for line in self.example)]
        return "\n".join([*lines, "", _wrap(f"--help-all lists {self.other_flags}.")])

    def print(self, argv: Sequence[str], print_all: Callable[[], None]) -> None:
        """Call ``print_all`` if ``argv`` has ``--help-all``, and otherwise print the short help."""
        if any(map(_asks_for_all, argv)):
            signal.signal(signal.SIGPIPE, signal.SIG_DFL)  # no traceback when piped into `head`
            print_all()
        else:
            print(self.short_text())


def _wrap(text: str, first_indent: str = "", indent: str = "") -> str:
    return textwrap.fill(text, _WIDTH, initial_indent=first_indent, subsequent_indent=indent, break_on_hyphens=False)
