"""Follows what our own servers report of their audits, and asks all workers for the known answer (--audit-workers).

`integrity.comparison` judges the answers.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.failover import Failover
from sglang_kevlar.integrity.comparison import REQUEST, ExternalAnswer, WorkerComparison, scores_in
from sglang_kevlar.integrity.probe import InconclusiveError
from sglang_kevlar.integrity.service import IntegrityService
from sglang_kevlar.integrity.shared_findings import SharedFindings
from sglang_kevlar.integrity.wrong_answers import Drains, NameRequests, WrongAnswers
from sglang_kevlar.router.workers.http import message_of
from sglang_kevlar.router.workers.table import ExternalWorker
from sglang_kevlar.router.workers.worker_channel import CONTROL_TIMEOUT_S, WorkerChannel

#: Workers that differ in one of these settings compute different logprobs.
_NUMERICS = ("model_path", "quantization", "dtype", "kv_cache_dtype", "kv_cache_dtype_skip_layers")


def follow_audits(
    service: IntegrityService, failover: Failover[Any], args: KevlarArgs, drains: Drains, name_requests: NameRequests
) -> None:
    """See `WrongAnswers` for the parameters."""

    def workers() -> dict[int, Callable[[], Awaitable[ExternalAnswer]]]:
        # A prefill or decode worker does not generate alone.
        return {
            group: partial(_ask, channel)
            for group, channel in failover.groups.channels.items()
            if isinstance(channel, WorkerChannel) and not channel.server.worker_type
        }

    wrong = WrongAnswers(failover, args, service.report, drains, name_requests, remedies=None)
    failover.hooks.append(SharedFindings(failover, wrong, partial(_external_workers, failover)))
    if args.audit_workers:
        service.audits.append(WorkerComparison(workers, service.report, wrong))


def _external_workers(failover: Failover[Any]) -> Iterator[ExternalWorker]:
    return (known for known in failover.worker_groups.all_known() if isinstance(known, ExternalWorker))


async def _ask(channel: WorkerChannel) -> ExternalAnswer:
    # An external worker does not let clients pass a probe, and counts it for --max-queued-requests.
    if channel.lifecycle.queued_requests:
        raise InconclusiveError("requests of clients wait at the worker")
    try:
        with channel.probing():
            status, response = await channel.http.ask("/generate", body=REQUEST, seconds=CONTROL_TIMEOUT_S)
        # An update from disk changes the path, and perhaps not the version.
        _, model = await channel.http.ask("/model_info", "/get_model_info", seconds=CONTROL_TIMEOUT_S)
    except OSError as error:
        raise InconclusiveError(f"the worker does not respond: {str(error) or type(error).__name__}") from None
    if status != 200:
        raise InconclusiveError(f"the worker refuses the probe: {message_of(response, status)[:200]}")
    scores = scores_in(response)
    settings = {**channel.server.info, **(model if isinstance(model, dict) else {})}
    version = response["meta_info"].get("weight_version")
    return ExternalAnswer(scores, (str(version), *(str(settings.get(name)) for name in _NUMERICS)), channel.epoch)
