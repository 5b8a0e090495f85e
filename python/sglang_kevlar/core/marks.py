"""The marks of a response: what its client has to know about a result that may be wrong or incomplete.

A mark is a kind and a reason. `Journal.add_mark` sets it, at any time before the request's last output. From there it
reaches the client on every API (`http_common.response_marks`), a frontend that takes the request over, and a sibling
that has lent its replica. So a new kind needs only its name here, and a row in docs/reference/api.md.
"""

from __future__ import annotations

from typing import Literal, TypeAlias

Mark: TypeAlias = Literal[
    "approximate",  # after a failover, the response may differ from a failure-free one
    "corruption",  # an audit suggests that its tokens are wrong
    "truncated",  # it has ended early, because its group supports a shorter context than others do or did
    "unknown_weights",  # it may come from more than one set of weights (`core.weights_identity`)
    "outdated_weights",  # its worker has weights that the others have left (`KnownGroup.is_outdated`)
]

#: The reason for each `Mark` of a response. Another process may run a later version, and so add kinds of its own.
Marks: TypeAlias = dict[str, str]


def why_truncated(max_req_len: int) -> str:
    return f"its worker group supports a context of only {max_req_len} tokens"
