"""Decides where a stream is cut. That depends on its content alone, and not on the speed of the model."""

from __future__ import annotations

from sglang_kevlar.verify.workers.cases import Part
from sglang_kevlar.verify.workers.output import Output

#: Enough to recognize a response that starts again, and to get past a tool's name into the value of its argument.
DELIVERED_CHARACTERS = 24


def is_inside(part: Part, delivered: Output) -> bool:
    """Whether enough of ``part`` is delivered, and nothing shows that it has ended."""
    if delivered.finish_reasons or len(delivered.of(part).strip()) < DELIVERED_CHARACTERS:
        return False
    if part is Part.TOOL_CALL:
        return delivered.calls[-1].parsed() is None
    return part is Part.TEXT or not delivered.text.strip()


def cuts_between(part: Part, delivered: Output, following: Output) -> bool:
    """Whether to cut in place of the next event. ``following``: the output with that event."""
    if following.of(part).strip() == delivered.of(part).strip():
        return False
    # Some parsers send a call's name, and then all its arguments in one event.
    is_last_chance = part is Part.TOOL_CALL and bool(delivered.calls) and following.calls[-1].parsed() is not None
    return is_last_chance or is_inside(part, delivered)
