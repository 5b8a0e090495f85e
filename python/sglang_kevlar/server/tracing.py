"""Adds a span to a request's trace for each migration to another group (`--enable-trace`).

The span is created through SGLang's functions, so this module does not import OpenTelemetry. It is added at the
request's next token, so of two failovers without a token in between only the second shows.
"""

from __future__ import annotations

import time
from typing import Any

from sglang.srt.observability.trace import TraceSliceContext

from sglang_kevlar.observability.events import Redirect

SPAN = "kevlar_redirect"
#: The level of the span, as `--trace-level` counts. 1 is the coarsest, so every trace has the span.
LEVEL = 1


def redirect_span(context: Any, redirect: Redirect) -> None:
    """Add the span to ``context``, SGLang's trace context of the request.

    The span is the stall, which ends now, with the first token of the new group.
    """
    if not context.tracing_enable:
        return
    end = time.time_ns()
    start = end - int(redirect.stall_s * 1e9)
    # SGLang ended the frontend's part of the trace when it sent the request. Without this call, the span would have
    # no parent.
    context.rebuild_thread_context(start)
    context.trace_slice(
        TraceSliceContext(
            slice_name=SPAN,
            start_time_ns=start,
            end_time_ns=end,
            level=LEVEL,
            attrs={
                "kevlar.from_group": redirect.from_group,
                "kevlar.from_epoch": redirect.from_epoch,
                "kevlar.to_group": redirect.to_group,
                "kevlar.to_epoch": redirect.to_epoch,
                "kevlar.cause": redirect.cause,
                "kevlar.kind": redirect.kind,
                "kevlar.stall_ms": round(redirect.stall_s * 1e3, 3),
                "kevlar.recomputed_tokens": redirect.recomputed_tokens,
                "kevlar.restored_tokens": redirect.restored_tokens,
            },
        ),
        thread_finish_flag=True,
    )
