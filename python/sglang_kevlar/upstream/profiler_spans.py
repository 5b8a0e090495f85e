"""Skips a span of the torch profiler while no profiler runs, as SGLang does for its other spans in a decode step.

Entering and leaving such a span takes about as long as all that our scheduler adds to a step of a small batch.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any

import torch


def record_only_while_profiling(owner: type) -> None:
    """Applies to each method whose outermost decorator is ``record_function``, so no method's name is a seam."""
    for name, method in inspect.getmembers_static(owner, inspect.isfunction):
        if isinstance(inspect.getclosurevars(method).nonlocals.get("self"), torch.profiler.record_function):
            setattr(owner, name, _with_optional_span(method))


def _with_optional_span(with_span: Callable[..., Any]) -> Callable[..., Any]:
    without_span, is_profiling = vars(with_span)["__wrapped__"], torch.autograd._profiler_enabled

    @functools.wraps(with_span)
    def method(*args: Any, **options: Any) -> Any:
        return (with_span if is_profiling() else without_span)(*args, **options)

    return method
