"""Which weight version has generated which tokens of a response.

A scheduler keeps this only for the requests that it runs, so the journal keeps it for a resume. The frontend cannot
tell by itself where a version ends: at an update, a scheduler may have tokens that it has not sent yet.
"""

from __future__ import annotations

from typing import NamedTuple, TypeAlias

#: the index of each version's first token, and that version, in order
VersionStarts: TypeAlias = tuple[tuple[int, str], ...]


class VersionSpan(NamedTuple):
    version: str
    start: int
    end: int


def with_version(starts: VersionStarts, version: str, first_token: int) -> VersionStarts:
    """``version`` generates the tokens from this index on, in place of any that a lost group had generated there."""
    earlier = tuple((start, known) for start, known in starts if start < first_token)
    if earlier and earlier[-1][1] == version:
        return earlier
    return (*earlier, (first_token if earlier else 0, version))


def spans_of(starts: VersionStarts, tokens: int) -> list[VersionSpan]:
    """The versions of the first ``tokens`` tokens; none if no group has reported one."""
    ends = [min(start, tokens) for start, _ in starts[1:]] + [tokens]
    spans = (VersionSpan(version, start, end) for (start, version), end in zip(starts, ends, strict=False))
    return [span for span in spans if span.start < span.end]
