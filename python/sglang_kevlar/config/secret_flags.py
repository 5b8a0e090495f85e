"""Passes secret flags to a child process in its environment, which other users cannot read, unlike a command line.

They arrive as flags, so they still override a --config file and the variables of `config.api_keys`.
"""

from __future__ import annotations

import json
import os
from collections.abc import Sequence
from itertools import islice

ENVIRONMENT = "SGLANG_KEVLAR_SECRET_FLAGS"
#: Each takes one value. The last three take JSON, which may contain credentials or keys.
OPTIONS = (
    "--api-key",
    "--admin-api-key",
    "--worker-api-key",
    "--worker-admin-api-key",
    "--ssl-keyfile-password",
    "--hicache-storage-backend-extra-config",
    "--unified-cache-external-linker-config",
    "--watermark-config",
)


def hidden(command: Sequence[str]) -> tuple[list[str], dict[str, str]]:
    """``command`` without its secret flags, and the variables from which the child has to get them `restored`.

    The flags must have their canonical names.
    """
    public: list[str] = []
    secret: list[str] = []
    words = iter(command)
    for word in words:
        name, equals, _ = word.partition("=")
        if name not in OPTIONS:
            public.append(word)
        elif equals:
            secret.append(word)
        else:
            secret += [word, *islice(words, 1)]
    return public, {ENVIRONMENT: json.dumps(secret)} if secret else {}


def restored(argv: Sequence[str]) -> list[str]:
    """``argv``, followed by the flags that the parent has `hidden`. No child of this process inherits them."""
    return [*argv, *json.loads(os.environ.pop(ENVIRONMENT, "[]"))]
