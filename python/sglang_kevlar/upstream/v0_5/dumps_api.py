"""See `v1_0.dumps_api`. SGLang 0.5 leaves out only the keys of watermarks, which 0.5.21 does not have."""

from __future__ import annotations

import sys
from typing import Any

from sglang.srt.runtime_context import get_context

from sglang_kevlar.upstream.v0_5.flags_api import IS_0_5_21


def settings(manager: Any) -> dict[str, Any]:
    if IS_0_5_21:
        server_args = manager.server_args
        command = " ".join(sys.argv)
    else:
        from sglang.srt.sampling.watermarking.core import redact_watermark_command_line

        server_args = manager._server_args_for_dump()
        command = redact_watermark_command_line(sys.argv, manager.server_args.watermark_config)
    return {
        "server_args": server_args,
        "config_updates": redacted(get_context().overrides_log()),
        "resolved_config": manager._dump_config_snapshot(),
        "launch_command": command,
    }


def finished_record(entry: Any) -> Any:
    return entry


def redacted(record: Any) -> Any:
    if IS_0_5_21:
        return record
    from sglang.srt.sampling.watermarking.core import redact_watermark_secrets

    return redact_watermark_secrets(record)
