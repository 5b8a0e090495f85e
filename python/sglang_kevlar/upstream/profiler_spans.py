"""Skips a span of the torch profiler while no profiler runs, as SGLang does for its other spans in a decode step.

Entering and leaving such a span takes about as long as all that our scheduler adds to a step of a small batch.
"""

from __future__ import annotations

import functools
import inspect
from typing import Any

import torch


def record_only_while_profiling(owner: type, name: str) -> None:
    """Does nothing unless the method's outermost decorator is ``record_function``: a plugin may have wrapped it."""
    with_span = getattr(owner, name)
    if not inspect.isfunction(with_span):
        return
    if not isinstance(inspect.getclosurevars(with_span).nonlocals.get("self"), torch.profiler.record_function):
        return
    without_span, is_profiling = vars(with_span)["__wrapped__"], torch.autograd._profiler_enabled

    @functools.wraps(with_span)
    def method(*args: Any, **options: Any) -> Any:
        return (with_span if is_profiling() else without_span)(*args, **options)

    setattr(owner, name, method)
