"""The result of translating a command that was written for an earlier SGLang release (``flags_api.translate``)."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field


class CannotTranslateError(ValueError):
    """The installed SGLang has no replacement for an option. The message names a workaround."""


@dataclass
class Translation:
    argv: list[str] = field(default_factory=list)
    #: environment variables to set; None removes one
    variables: dict[str, str | None] = field(default_factory=dict)
    #: a description of each change, for the warning; empty if the command is unchanged
    changes: list[str] = field(default_factory=list)

    def replace(self, old: str, arguments: Sequence[str]) -> None:
        """Append ``arguments`` as the replacement of the option that ``old`` describes."""
        self.argv += arguments
        self.changes.append(f"{old} -> {shlex.join(arguments) or 'dropped'}")
