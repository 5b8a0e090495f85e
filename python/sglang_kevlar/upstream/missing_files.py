"""Treats a bare 404 from a mirror of the Hugging Face Hub as "file not found".

The Hub itself gives the reason in a header, and its client treats a 404 without that header as a failure. SGLang probes
for files that most models lack, so each process would try three times, with a delay and a traceback each time.
"""

from __future__ import annotations

import functools
from typing import Any


def accept_bare_404() -> None:
    """Patch the Hub client. Call this before SGLang reads a model's configuration."""
    from huggingface_hub import HfApi
    from huggingface_hub.errors import HfHubHTTPError

    original = HfApi.file_exists

    @functools.wraps(original)
    def file_exists(self: HfApi, *args: Any, **kwargs: Any) -> bool:
        try:
            return bool(original(self, *args, **kwargs))
        except HfHubHTTPError as error:
            if error.response is None or error.response.status_code != 404:
                raise
            return False

    HfApi.file_exists = file_exists  # type: ignore[method-assign]
