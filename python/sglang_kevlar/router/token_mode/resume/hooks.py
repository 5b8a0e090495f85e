"""Handles the messages of `messages` in the failover core."""

from __future__ import annotations

from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.http_common import response_marks
from sglang_kevlar.router.shared.worker_meta import WorkerMeta
from sglang_kevlar.router.token_mode.resume.messages import ApproximateOutput, LinkedMediaOutput, WorkerFieldsOutput
from sglang_kevlar.server.failover import SglangFailover


class ExternalWorkerHooks(RequestHooks):
    def __init__(self, failover: SglangFailover) -> None:
        self._failover = failover

    def on_message(self, channel: Channel, message: object) -> bool:
        if not isinstance(message, ApproximateOutput | LinkedMediaOutput | WorkerFieldsOutput):
            return False
        failover = self._failover
        if (request := failover.dispatcher.find(message.rid, channel)) is None or request.is_relayed:
            return True
        if isinstance(message, ApproximateOutput):
            is_first = "approximate" not in request.entry.marks
            failover.events.approximate(request.entry.rid, message.why, first=is_first)
            failover.journal.add_mark(request.entry, "approximate", message.why)
        elif isinstance(message, LinkedMediaOutput):
            request.has_linked_media = True
        else:
            if not isinstance(request.worker_meta, WorkerMeta):
                request.worker_meta = WorkerMeta()
            fields = dict(message.fields)
            failover.journal.add_marks(request.entry, response_marks.of_worker(fields.pop(response_marks.FIELD, None)))
            request.worker_meta.update(fields)
        return True
