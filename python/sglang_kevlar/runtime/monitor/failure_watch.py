"""Collects the facts about the failure of a group on this host (`core.evidence.FailureFacts`)."""

from __future__ import annotations

from functools import reduce

from msgspec.structs import replace

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.core.batch_sizes import BatchRecord
from sglang_kevlar.core.evidence import FailureFacts, site_of
from sglang_kevlar.core.failure_detection import Loss
from sglang_kevlar.core.group_messages import GroupReportMessage
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatReader
from sglang_kevlar.runtime.processes.exit_watch import ExitWatch
from sglang_kevlar.runtime.switch_files import SwitchFiles


class FailureWatch:
    """Watches one epoch from the moment when it is ready, because the heartbeat pages go with their processes."""

    def __init__(self, paths: Paths, report: GroupReportMessage) -> None:
        self._epoch = report.epoch
        self._files = SwitchFiles(paths, report.group)
        self._exits = ExitWatch({process.name: process.pid for process in (report.supervisor, *report.members)})
        ranks = [member.name for member in report.members if site_of(member.name) == "rank"]
        self._pages = [HeartbeatReader(paths.heartbeat(report.group, report.epoch, name)) for name in ranks]
        for page in self._pages:
            page.read()  # maps the page

    def examine(self, loss: Loss) -> FailureFacts:
        facts = loss.facts
        if loss.kind in ("exit", "report"):
            # The supervisor saves its facts before it reaps or kills a member. If they are missing after we have
            # examined the processes, it had done neither.
            own = self._exits.examine()
            facts = self._files.read_facts(self._epoch) or own
        records = [record for page in self._pages if (record := page.read_batches()) is not None]
        return replace(facts, batch=reduce(BatchRecord.merged, records) if records else None)

    def close(self) -> None:
        for page in self._pages:
            page.close()
