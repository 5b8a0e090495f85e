"""Asks a frontend where a starting rank can copy weights from ranks on other hosts."""

from __future__ import annotations

from contextlib import suppress

import zmq

from sglang_kevlar.cluster import lookup, query
from sglang_kevlar.cluster.protocol import AskWeightsMessage, BadFrameError, WeightsAtMessage, decode, to_group
from sglang_kevlar.config import keys
from sglang_kevlar.config.plan import LaunchPlan


def ask_frontends(plan: LaunchPlan, rank: int, key: keys.ClusterKey | None) -> dict[str, int]:
    """The endpoints of all ranks with this number, each with its group, as the first frontend to reply knows them."""
    join, listen_at = plan.join, plan.kevlar.listen
    frontends = join.frontends if join is not None else [listen_at] if listen_at is not None else []
    with zmq.Context() as context:
        for address in lookup.Names(frontends).resolve():
            message = AskWeightsMessage(session=query.session(), rank=rank)
            with suppress(query.NoReplyError, keys.ClusterKeyError, BadFrameError, ValueError):
                reply = decode(to_group, query.ask(context, address, key, message))
                if isinstance(reply, WeightsAtMessage):
                    return {endpoint: group for group, endpoint in reply.endpoints.items() if endpoint}
    return {}
