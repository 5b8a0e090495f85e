"""Records the random ids and the times that SGLang's endpoints put into events, and repeats them in a restore.

A chat template that prints the date gets the time of the request's arrival, so that every server renders one prompt.
"""

from __future__ import annotations

import contextvars
import datetime
import functools
import time
import uuid
from collections import defaultdict, deque
from collections.abc import Callable, Iterable
from types import SimpleNamespace
from typing import Any, TypeVar

ValueT = TypeVar("ValueT", str, float)


class Draws:
    """The values that the endpoint of one response draws."""

    def __init__(self, recorded: Iterable[str | float], record: Callable[[str | float], None]) -> None:
        """``recorded``: what earlier servers have drawn, in order. ``record`` gets each new value."""
        self._recorded: defaultdict[type, deque[Any]] = defaultdict(deque)
        for value in recorded:
            self._recorded[type(value)].append(value)
        self._record = record
        #: What chat templates get as the present; None leaves them the clock. It is no draw, because an earlier release
        #: would take it for the next value of an event.
        self.local_time: datetime.datetime | None = None

    def draw(self, new: ValueT) -> ValueT:
        """The value to use in place of ``new``."""
        if recorded := self._recorded[type(new)]:
            earlier: ValueT = recorded.popleft()
            return earlier
        self._record(new)
        return new


#: None unless the response carries a record
current: contextvars.ContextVar[Draws | None] = contextvars.ContextVar("draws", default=None)


def _recording(source: Callable[..., ValueT]) -> Callable[..., ValueT]:
    @functools.wraps(source)
    def draw(*arguments: Any) -> ValueT:
        draws = current.get()
        return source(*arguments) if draws is None else draws.draw(source(*arguments))

    return draw


def _uuid4() -> uuid.UUID:
    draws = current.get()
    return uuid.uuid4() if draws is None else uuid.UUID(draws.draw(uuid.uuid4().hex))


class _RequestDatetime(datetime.datetime):
    @classmethod
    def now(cls, tz: datetime.tzinfo | None = None) -> Any:
        draws = current.get()
        if draws is None or draws.local_time is None or tz is not None:
            return datetime.datetime.now(tz)
        return draws.local_time


@functools.cache
def install() -> None:
    """Replace the sources of these values in SGLang's modules. A source that is missed only makes a restore differ,
    which is then refused."""
    from sglang.srt.entrypoints import harmony_utils
    from sglang.srt.entrypoints.anthropic import serving as anthropic_serving
    from sglang.srt.entrypoints.ollama.serving import OllamaServing
    from sglang.srt.entrypoints.openai import protocol, serving_chat, serving_completions, serving_responses
    from transformers.utils import chat_template_utils

    for module in (protocol, serving_chat, serving_completions, serving_responses):
        module.time = SimpleNamespace(**{**vars(time), "time": _recording(time.time)})
    for module in (anthropic_serving, protocol, serving_chat):
        module.uuid = SimpleNamespace(**{**vars(uuid), "uuid4": _uuid4})
    for module in (harmony_utils, serving_responses):
        module.random_uuid = _recording(module.random_uuid)
    OllamaServing._get_timestamp = _recording(OllamaServing._get_timestamp)
    harmony_utils.datetime = SimpleNamespace(**{**vars(datetime), "datetime": _RequestDatetime})
    vars(chat_template_utils)["datetime"] = _RequestDatetime  # for ``strftime_now``
