"""Checks the schema of each tool once.

Upstream checks those of all tools in every chat, at 1 to 3 ms each. Most chats of a server have the same tools.
"""

from __future__ import annotations

import functools
import json
from typing import Any

from jsonschema import Draft202012Validator
from sglang.srt.entrypoints.openai import serving_chat

#: so many valid schemas are remembered, each of at most so many characters
MOST, LONGEST = 10_000, 10_000


class CheckedSchemas:
    """Stands for `Draft202012Validator` in upstream's module, which asks it for nothing but this method."""

    @staticmethod
    def check_schema(schema: Any) -> None:
        """Raises SchemaError."""
        text = json.dumps(schema)
        if len(text) > LONGEST:
            Draft202012Validator.check_schema(schema)
        else:
            _check(text)


@functools.lru_cache(MOST)
def _check(schema: str) -> None:
    Draft202012Validator.check_schema(json.loads(schema))


def install() -> None:
    serving_chat.Draft202012Validator = CheckedSchemas
