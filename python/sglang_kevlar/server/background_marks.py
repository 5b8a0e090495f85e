"""Keeps the marks of the Responses API's background responses, which their clients fetch with later requests."""

from __future__ import annotations

import re
from collections import OrderedDict

from sglang_kevlar.core.marks import Marks

#: SGLang keeps each whole response for as long as it runs.
MAX_RESPONSES = 100_000
_QUEUED = re.compile(rb'\{"id":"([^"]{1,256})".{0,1024}?"status":"queued"')

#: `RequestOutcome.marks` of the request that has created each response, by the response's id
_marks: OrderedDict[str, Marks] = OrderedDict()


def remember(path: str, body: bytes, marks: Marks) -> None:
    """If ``body`` announces a background response, keep ``marks``, to which its generation will add."""
    if path.endswith("/v1/responses") and (queued := _QUEUED.match(body)):
        _marks[queued[1].decode()] = marks
        if len(_marks) > MAX_RESPONSES:
            _marks.popitem(last=False)


def recall(path: str) -> Marks | None:
    """The marks of the background response that ``path`` fetches, if it does."""
    return _marks.get(path.rpartition("/v1/responses/")[2]) if _marks else None
