"""The features of a detokenizer process. Those whose package is absent are left out."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import zmq

from sglang_kevlar.features import is_installed
from sglang_kevlar.runtime.bootstrap import Incarnation


def output_router(incarnation: Incarnation, to_first_frontend: zmq.Socket[bytes]) -> Callable[[Any], None] | None:
    """The function that sends each output to the frontend that owns its request. None if there is one frontend."""
    if not is_installed("streams"):
        return None
    from sglang_kevlar.streams.shared_port.output_demux import ToOwners, further_frontends

    frontends = further_frontends(incarnation.plan, incarnation.paths, incarnation.group, incarnation.epoch)
    return None if frontends is None else ToOwners(to_first_frontend, frontends).send_output
