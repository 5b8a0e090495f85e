"""Keeps keys out of the log. SGLang 0.5 logs all its arguments when a server starts."""

from __future__ import annotations

import logging
import re

from sglang_kevlar.config.cli import SECRET_FIELDS

ARGUMENTS_LOGGER = "sglang.srt.entrypoints.engine"
#: An entry of a dictionary, as Python prints it.
_SECRET_ENTRY = re.compile(rf"""('(?:{"|".join(SECRET_FIELDS)})': )(['"])(?:\\.|(?!\2).)*\2""")


def hide() -> None:
    logging.getLogger(ARGUMENTS_LOGGER).addFilter(_redact)


def _redact(record: logging.LogRecord) -> bool:
    if isinstance(record.msg, str):
        record.msg = _SECRET_ENTRY.sub(r"\1'<redacted>'", record.msg)
    return True
