"""Hooks on single requests. A hook on SGLang's class ``Req`` would run for every request of a batch in every step."""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import TYPE_CHECKING, Any

from sglang_kevlar.upstream import slow_requests, stop_prefix

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req


def add_hook(req: Req, method: str, hook: Callable[..., Any]) -> None:
    """Run ``hook`` around this request's ``method``, as a hook of the kind ``AROUND``. A second call does nothing."""
    # A subclass, because a function in the instance would make a reference cycle, and delay freeing the request.
    req.__class__ = _with_hook(type(req), method, hook)  # type: ignore[arg-type]  # a class is hashable


@cache
def _with_hook(base: type, method: str, hook: Callable[..., Any]) -> type:
    original = getattr(base, method)
    if getattr(original, "kevlar_hook", None) is hook:
        return base

    def hooked(req: Req, *args: Any, **options: Any) -> Any:
        return hook(original, req, *args, **options)

    hooked.kevlar_hook = hook  # type: ignore[attr-defined]
    return type(base.__name__, (base,), {method: hooked})


def add_stop_hooks(req: Req) -> None:
    """Call this before the request is queued."""
    params = req.sampling_params
    if params.stop_regex_strs:
        add_hook(req, "_check_str_based_finish", slow_requests.check_stop_regex)
    if params.stop_strs or params.stop_regex_strs:
        add_hook(req, "check_match_stop_str_prefix", stop_prefix.should_hold_back_text)
