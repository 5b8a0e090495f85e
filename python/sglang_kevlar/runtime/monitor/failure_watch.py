"""Assembles the record of an epoch's end (`core.evidence.FailureFacts`) from what its processes have left.

That is the supervisor's job. A frontend often learns of the failure first, and does not wait for the supervisor, which
may be the process that has failed. It then assembles the record with the same code.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import reduce

from msgspec.structs import replace

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.core.batch_sizes import LastBatches
from sglang_kevlar.core.evidence import FailureFacts, site_of
from sglang_kevlar.core.failure_detection import SUPERVISOR
from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatReader
from sglang_kevlar.runtime.processes.exit_watch import ExitWatch
from sglang_kevlar.runtime.switch_files import SwitchFiles


class FailureWatch:
    """Watches one epoch from the moment when it is ready, because the heartbeat pages go with their processes."""

    def __init__(self, paths: Paths, group: int, epoch: int, pids: Mapping[str, int]) -> None:
        """``pids``: of the epoch's processes, by name."""
        self._epoch = epoch
        self._switches = SwitchFiles(paths, group)
        self._exits = ExitWatch(pids)
        ranks = [name for name in pids if name != SUPERVISOR and site_of(name) == "rank"]
        self._pages = [HeartbeatReader(paths.heartbeat(group, epoch, name)) for name in ranks]
        for page in self._pages:
            page.read()  # maps the page

    def examine(self, reported: FailureFacts) -> FailureFacts:
        """Call this once, before any process is reaped or killed.

        ``reported``: what is known already, such as which process hangs, or the record of another node.
        """
        has_begun_elsewhere = bool(reported.signature) or reported.is_from_outside
        facts = reported if has_begun_elsewhere else self._on_this_host(reported)
        records = [record for page in self._pages if (record := page.read_batches()) is not None]
        for page in self._pages:
            page.close()
        batch = reduce(LastBatches.merged, records) if records else None
        return replace(facts, batch=batch, diagnosis=facts.diagnosis or self._switches.diagnose(self._epoch))

    def _on_this_host(self, reported: FailureFacts) -> FailureFacts:
        exits = self._exits.examine()
        raised = [facts for page in self._pages if (facts := page.read_crash()) is not None and facts.exception]
        if not raised:
            return reported if exits.exit_status is None else exits
        most_telling = max(raised, key=lambda facts: (facts.is_hardware, facts.is_poison))
        return replace(most_telling, is_from_outside=exits.is_from_outside, exit_status=exits.exit_status)
