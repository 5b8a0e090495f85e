"""What a router and a server agree on, so that a stream carries the record from which any equal server resumes it.

The router only carries the record, and never reads it.

1. Each of our servers has `OFFER_FIELD` in its ``/server_info``, by which a router knows it. The value is `VERSION` if
   the server writes records, and otherwise null. The router asks for a record with `RECORD_HEADER`.
2. A stream that carries a record has `RECORD_HEADER` among its own headers. Some of its events, SSE or JSON lines, are
   preceded by lines that begin with `LINE_START`. The router removes these lines and keeps them. They may be ahead
   of the events that it has passed on, and are never behind. After `VOID_LINE`, the record is of no use.
3. To resume, the router sends the request again with both headers, and with the lines in front of the body. It may
   change the `UNBOUND_FIELDS` of the body, and its JSON formatting. Any other change makes it a foreign request.
4. The new server restores the record. Only if that gives the very events that the router has passed on does it begin a
   stream, with the next event. Its lines continue the record. Otherwise it answers `REFUSED_STATUS` with
   `RESUME_HEADER`. Every other error is the endpoint's own, as for a new request.
"""

from __future__ import annotations

from typing import NamedTuple

#: the value of `OFFER_FIELD` and of `RECORD_HEADER`
VERSION = "1"
OFFER_FIELD = "kevlar_record_version"
RECORD_HEADER = b"x-kevlar-record"
#: In a request, a `ResumePoint`. In a response, it marks a refusal to resume, with one of the next values.
RESUME_HEADER = b"x-kevlar-resume"
#: The server cannot judge the record, and another one may. A router takes any value that it does not know for this.
REFUSED = b"refused"
#: the server renders other tokens than the stream began with
OTHER_PROMPT = b"prompt"
#: It renders the same tokens, with other features of the media. That proves other media only if the request has links
#: to them: servers may preprocess the same bytes differently.
OTHER_MEDIA = b"media"
#: the server must not continue the stream by any other method either
OTHER_WEIGHTS = b"weights"
REFUSED_STATUS = 409

#: An SSE field without a meaning. A comment would not do: routers and proxies drop those as keep-alives.
LINE_START = b"k:"
VOID_LINE = LINE_START + b"\n"
#: The only keep-alive of such a stream, so that all other bytes are events. To the router it is a line as any other.
KEEP_ALIVE_LINE = LINE_START + b"-\n"
#: Begins a line that the router reads, and does not keep. Two numbers follow, with a space between them: the
#: tokens that the server has recomputed to resume the stream, and those whose KV it had.
COUNTS_LINE_START = LINE_START + b"="
#: Such a line too, which older routers skip. A number follows: for how many ms a parser has held back the output of
#: the first token after a resume.
HELD_BACK_LINE_START = COUNTS_LINE_START + b"held "
#: A server sends `VOID_LINE` before a record grows larger. The record does not count against a limit on the body.
MAX_RECORD_BYTES = 64 << 20

#: What a router sets, drops or lowers for each server, at the top of a body or in its ``sampling_params`` or
#: ``options``. A record is bound to all the rest of its request.
UNBOUND_FIELDS = frozenset(
    {"rid", "routed_dp_rank", "data_parallel_rank"}
    | {"disagg_prefill_dp_rank", "bootstrap_host", "bootstrap_port", "bootstrap_room"}
    | {"max_completion_tokens", "max_tokens", "max_output_tokens", "max_new_tokens", "num_predict"}
)


class ResumePoint(NamedTuple):
    """How far a stream has come: the value of `RESUME_HEADER` in a request."""

    #: of the lines in front of the body
    record_bytes: int = 0
    #: the size and the CRC-32 of the events that the router has passed on, as the servers wrote them, without the lines
    event_bytes: int = 0
    event_crc: int = 0

    @classmethod
    def parse(cls, value: bytes) -> ResumePoint:
        """Raises ValueError."""
        numbers = value.split()
        if len(numbers) != len(cls._fields) or not all(number.isdigit() for number in numbers):
            raise ValueError(f"{RESUME_HEADER.decode()} must be three numbers")
        return cls(*map(int, numbers))

    def encode(self) -> bytes:
        return b"%d %d %d" % self
