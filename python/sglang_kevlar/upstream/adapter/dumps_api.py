"""The content of SGLang's crash dump (``--crash-dump-folder``), for `server.crash_dumps`.

A *record* is the tuple of a request, its output, and the times of its arrival and its end.
"""

from __future__ import annotations

import pickle
import sys
from typing import Any

from sglang.srt.observability.request_dump import build_request_dump
from sglang.srt.sampling.watermarking.redaction import redact_watermark_command_line, redact_watermark_secrets
from sglang.srt.server_args import redact_secret_cli_args


def settings(manager: Any) -> dict[str, Any]:
    """All entries of a dump but ``requests``, without the secrets that SGLang leaves out."""
    command = redact_watermark_command_line(redact_secret_cli_args(sys.argv), manager.server_args.watermark_config)
    dump = build_request_dump([], manager._server_args_for_dump(), manager._dump_config_snapshot(), command)
    return {key: value for key, value in dump.items() if key != "requests"}


def finished_record(entry: Any) -> Any:
    """The record in an entry of the tokenizer manager's ``crash_dump_request_list``."""
    _, pickled = entry
    return pickle.loads(pickled)


def redacted(record: Any) -> Any:
    """The record without the secrets that SGLang leaves out."""
    return redact_watermark_secrets(record)
