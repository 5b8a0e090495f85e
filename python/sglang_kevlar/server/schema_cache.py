"""Caches the validation of tool schemas.

SGLang validates every tool's schema in every chat request, at 1 to 3 ms each. Most requests to a server have the same
tools.
"""

from __future__ import annotations

import functools
import json
from typing import Any

from jsonschema import Draft202012Validator
from sglang.srt.entrypoints.openai import serving_chat

#: number of valid schemas that are cached, and the length of the longest
MAX_CACHED_SCHEMAS, MAX_SCHEMA_CHARS = 10_000, 10_000


class CheckedSchemas:
    """Replaces `Draft202012Validator` in SGLang's module, which calls only this method."""

    @staticmethod
    def check_schema(schema: Any) -> None:
        """Raises SchemaError."""
        text = json.dumps(schema)
        if len(text) > MAX_SCHEMA_CHARS:
            Draft202012Validator.check_schema(schema)
        else:
            _check(text)


@functools.lru_cache(MAX_CACHED_SCHEMAS)
def _check(schema: str) -> None:
    Draft202012Validator.check_schema(json.loads(schema))


def install() -> None:
    serving_chat.Draft202012Validator = CheckedSchemas
