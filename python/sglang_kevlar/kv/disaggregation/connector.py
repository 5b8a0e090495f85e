"""Connects a scheduler to SGLang's KV transfer between prefill and decode groups."""

from __future__ import annotations

import time
from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING

from sglang_kevlar.config.plan import LaunchPlan
from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.kv.messages import TransferKvReq
from sglang_kevlar.kv.replication.links import LOOPBACK
from sglang_kevlar.runtime.supervisor.commands import meeting_port
from sglang_kevlar.worker.interfaces import Handler, KVConnector

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler

    from sglang_kevlar.kv.disaggregation.incoming import Incoming
    from sglang_kevlar.kv.disaggregation.outgoing import Outgoing

#: How long an idle scheduler sleeps between polls of running transfers. The transfer threads need the GIL meanwhile.
POLL_INTERVAL_S = 0.0005


class DisaggregationConnector(KVConnector):
    """Sends KV in a prefill group, and receives KV in a decode group."""

    _transfers: Outgoing | Incoming

    def __init__(self, plan: LaunchPlan, group: int) -> None:
        self._plan, self._group = plan, group

    def handlers(self) -> Mapping[type, Handler]:
        # The frontend sends this message only to a group that has reported `InitInfo.kv_source`.
        return {TransferKvReq: lambda order: self._transfers.add(order)}

    def start(self, scheduler: Scheduler) -> bool:
        from sglang_kevlar.kv.disaggregation.startup import start

        args = self._plan.kevlar
        find_port = partial(meeting_port, self._plan, self._group)
        transfers = start(scheduler, self._group < args.prefill_groups, args.advertise or LOOPBACK, find_port)
        if transfers is None:
            return False
        self._scheduler, self._transfers = scheduler, transfers
        return True

    def add_init_info(self, info: InitInfo) -> None:
        info.kv_source = self._transfers.address
        info.kv_address = self._plan.kevlar.advertise or ""

    def after_messages(self) -> None:
        if self._transfers:
            for reply in self._transfers.poll():
                self._scheduler.send_to_frontend(reply)

    def has_pending_work(self) -> bool:
        return bool(self._transfers)

    def on_idle(self) -> bool:
        if self._transfers:
            time.sleep(POLL_INTERVAL_S)
        return False

    def has_transfers(self) -> bool:
        return bool(self._transfers)
