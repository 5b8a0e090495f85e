"""Routes a group's outputs to the frontend that owns each request, when a server has several frontends.

A request's wire id names its frontend (`core.journal`). Queue reports go to all frontends. Other messages that belong
to no request go to the first frontend, which is the only one that sends control requests.
"""

from __future__ import annotations

import dataclasses
from typing import Any, NamedTuple

import msgspec
import zmq
from sglang.srt.managers.io_struct import BaseBatchReq, sock_send
from sglang.srt.managers.scheduler_components.output_sender import SenderWrapper
from sglang.srt.runtime_context import get_parallel

from sglang_kevlar.cluster.batches import UnknownShapeError, cut
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.core.journal import frontend_of
from sglang_kevlar.worker.interfaces import RankPlugin
from sglang_kevlar.worker.messages import QueueReportOutput


class FurtherFrontends(NamedTuple):
    """One epoch's socket addresses at every frontend but the first: for outputs, and for requests."""

    outputs: list[str]
    requests: list[str]


def further_frontends(plan: LaunchPlan, paths: Paths, group: int, epoch: int) -> FurtherFrontends | None:
    """None: there is only one frontend."""
    of = [Paths(paths.run_dir, number) for number in range(1, plan.frontends)]
    if not of:
        return None
    return FurtherFrontends([each.outputs(group, epoch) for each in of], [each.requests(group, epoch) for each in of])


class SharedPortPlugin(RankPlugin):
    """Connects a scheduler to all frontends."""

    def __init__(self, further: FurtherFrontends, skips_detokenizer: bool) -> None:
        """``skips_detokenizer``: frontends get token ids directly from the scheduler (``--skip-tokenizer-init``)."""
        self._further, self._skips_detokenizer = further, skips_detokenizer

    def wrap_channels(self, channels: Any) -> Any:
        if channels.send_to_tokenizer.socket is None:
            return channels  # this rank sends no outputs
        owners = ToOwners(channels.send_to_tokenizer.socket, self._further)
        detokenizer = owners if self._skips_detokenizer else channels.send_to_detokenizer
        if not get_parallel().attn_dp_rank:  # only the first rank receives requests
            for address in self._further.requests:
                channels.recv_from_tokenizer.connect(address)
        return dataclasses.replace(channels, send_to_tokenizer=owners, send_to_detokenizer=detokenizer)

    def start(self, scheduler: Any) -> bool:
        return False  # the sockets do the rest


class ToOwners(SenderWrapper):  # type: ignore[misc]
    """Replaces SGLang's sender to its single frontend, and has a socket for each frontend."""

    def __init__(self, first: zmq.Socket[bytes], further: FurtherFrontends) -> None:
        """``first``: SGLang's own socket, which leads to the first frontend."""
        super().__init__(first)
        self._sockets = [first]
        for address in further.outputs:
            socket = first.context.socket(zmq.PUSH)
            socket.setsockopt(zmq.SNDHWM, 0)
            socket.connect(address)
            self._sockets.append(socket)

    def send_output(self, output: Any, recv_obj: object = None) -> None:
        if isinstance(output, QueueReportOutput):
            for socket in self._sockets:
                sock_send(socket, output)
            return
        if not isinstance(output, BaseBatchReq):
            sock_send(self._sockets[frontend_of(output.rid)], output)
            return
        for frontend, part in parts_of(output, [frontend_of(rid) for rid in output.rids]).items():
            sock_send(self._sockets[frontend], part)


def parts_of(batch: Any, owners: list[int]) -> dict[int, Any]:
    """Split a batch of outputs by frontend. ``owners``: the frontend of each row."""
    different = set(owners)
    if len(different) < 2:
        return {owner: batch for owner in different or {0}}
    try:
        return cut(batch, owners)
    except UnknownShapeError:
        # Each frontend gets the whole batch, and ignores the rows of other frontends' requests.
        return {owner: msgspec.structs.replace(batch) for owner in different}
