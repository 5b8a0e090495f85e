"""Where an exception was raised. Unlike the exception itself, this keeps no tensor alive."""

from __future__ import annotations

from traceback import walk_tb
from typing import NamedTuple

from sglang_kevlar.runtime.bootstrap import describe


class Frame(NamedTuple):
    file: str
    line: int
    #: the class of ``self``; `NoneType` in a plain function
    owner: type


class Trace(NamedTuple):
    kind: type[BaseException]
    #: `runtime.bootstrap.describe`
    text: str
    #: the outermost first
    frames: tuple[Frame, ...]

    @classmethod
    def of(cls, error: BaseException) -> Trace:
        frames = (
            Frame(frame.f_code.co_filename, line, type(frame.f_locals.get("self")))
            for frame, line in walk_tb(error.__traceback__)
        )
        return cls(type(error), describe(error), tuple(frames))
