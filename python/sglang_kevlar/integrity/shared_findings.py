"""Shares findings among all frontends and routers that use a replica. Only one frontend audits it.

A remote replica's gateway carries the finding to all its frontends. The frontends of one host read it from a file, and
a router gets it in the reply to its poll. Nothing here imports SGLang.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from operator import attrgetter
from typing import Any

from sglang_kevlar.core.failover import Failover
from sglang_kevlar.core.group_lifecycle import KnownGroup
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.integrity.wrong_answers import WrongAnswers
from sglang_kevlar.pod_protocol.corruption_report import CorruptionReport


class SharedFindings(RequestHooks):
    """Follows `KnownGroup.corruption` of the groups that others audit, and publishes that of the rest."""

    def __init__(
        self,
        failover: Failover[Any],
        wrong_answers: WrongAnswers,
        groups: Callable[[], Iterable[KnownGroup]],
        publish: Callable[[Channel, CorruptionReport | None], None] | None = None,
    ) -> None:
        """
        Args:
            failover: has the channels.
            wrong_answers: acts on the findings.
            groups: returns the groups of which ``wrong_answers`` takes care.
            publish: is called at each poll for each group that this frontend audits. None in a router.
        """
        self._channels = failover.groups.channels
        self._wrong = wrong_answers
        self._groups = groups
        self._publish = publish
        #: as of the last poll
        self._audited: set[Channel] = set()

    async def poll(self) -> None:
        audited_before, self._audited = self._audited, set()
        for known in self._groups():
            channel = self._channels.get(known.id)
            if channel not in audited_before:  # a frontend that becomes the primary inherits the finding
                self._wrong.on_report(known)
            if channel is None:
                continue
            if self._publish is not None and channel.assigns_shadow():
                self._audited.add(channel)
                self._wrong.take_over(known)
                self._publish(channel, self._wrong.report_on(known))
            else:
                self._wrong.end_stale_drain(known)


def report_to_routers(groups: Iterable[KnownGroup], saved: Mapping[int, CorruptionReport]) -> CorruptionReport | None:
    """The report on the replicas that would get a request now: the serving ones, or else all. None if one is sound.

    ``saved``: by group, the reports that the first frontend of this host has published.
    """
    reports = {known: known.corruption or saved.get(known.id) for known in groups}
    serving = [report for known, report in reports.items() if known.lifecycle.serves]
    if None in serving:
        return None
    return min(filter(None, serving or reports.values()), key=attrgetter("keeps_failing"), default=None)
