"""Which finish reasons count as internal errors of the request's group."""

from __future__ import annotations

import inspect

import pytest

from kevlar_testing.fakes.frontend_fakes import tokenized  # noqa: F401  (imports sglang with what it needs)
from sglang_kevlar.core import finish_reasons
from sglang_kevlar.core.finish_reasons import is_internal_error

# isort: split
from sglang.srt.managers import schedule_batch


def abort(status: int, message: str = "boom") -> dict[str, object]:
    return {"type": "abort", "status_code": status, "message": message}


def test_internal_errors_count_against_a_group_and_client_errors_do_not() -> None:
    assert is_internal_error(abort(500))
    assert not any(map(is_internal_error, (None, {"type": "length"}, abort(400), abort(503))))


@pytest.mark.parametrize("begin", finish_reasons._CAPACITY)
def test_full_kv_pool_is_not_an_internal_error(begin: str) -> None:
    assert not is_internal_error(abort(500, f"{begin} and more"))
    source = inspect.getsource(schedule_batch)
    assert begin in source, "upstream says it in other words now"
