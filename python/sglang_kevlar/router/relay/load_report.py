"""Adds the requests that the router holds to a worker's ``/v1/loads``, which gateways and autoscalers read."""

from __future__ import annotations

import re

#: the queue of the first DP rank, in JSON or in Prometheus' format
_WAITING = re.compile(rb'("num_waiting_reqs": ?|^sglang_num_waiting_reqs\{.*\} )(\d+)', re.MULTILINE)


def with_held(body: bytes, held: int) -> bytes:
    return _WAITING.sub(lambda found: b"%b%d" % (found[1], int(found[2]) + held), body, count=1)


def without_workers(held: int, target: bytes) -> tuple[str, str]:
    """The report while no worker serves, and its media type. ``target``: the request's path and query."""
    if b"format=prometheus" in target:
        return f'# TYPE sglang_num_waiting_reqs gauge\nsglang_num_waiting_reqs{{dp_rank="0"}} {held}\n', "text/plain"
    return f'{{"loads":[{{"dp_rank":0,"num_running_reqs":0,"num_waiting_reqs":{held}}}]}}', "application/json"
