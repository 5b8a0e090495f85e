"""The scheduler's part in SGLang's transfer of KV between groups that compute prompts and the others."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Any

from sglang_kevlar.core.group_messages import KV_SOURCE
from sglang_kevlar.kv.messages import TransferKvReq
from sglang_kevlar.upstream.adapter import scheduler_api
from sglang_kevlar.worker.replicas import ReplicaScheduler

if TYPE_CHECKING:
    from sglang_kevlar.kv.disaggregation.incoming import Incoming
    from sglang_kevlar.kv.disaggregation.outgoing import Outgoing

#: Seconds between two looks at KV that is on its way while nothing else is to do. The threads that send and receive it
#: need the interpreter meanwhile.
LOOK = 0.0005


class TransferScheduler(ReplicaScheduler):
    #: None: nothing is sent, and nothing comes
    transfers: Outgoing | Incoming | None = None

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.transfers = self.start_transfers()

    def start_transfers(self) -> Outgoing | Incoming | None:
        """Start this rank's end of the transfer. `RankScheduler` overrides this."""
        return None

    def get_init_info(self) -> dict[str, Any]:
        said: dict[str, Any] = super().get_init_info()
        return said if self.transfers is None else {**said, KV_SOURCE: self.transfers.address}

    def init_request_dispatcher(self) -> None:
        super().init_request_dispatcher()
        dispatch: Any = self._request_dispatcher
        dispatch += scheduler_api.TypeBasedDispatcher([(TransferKvReq, self._transfer_kv)])

    def _transfer_kv(self, order: TransferKvReq) -> None:
        assert self.transfers is not None, "the group has said that it can"
        self.transfers.add(order)

    def process_input_requests(self, recv_reqs: list[Any]) -> None:
        super().process_input_requests(recv_reqs)
        for answer in self.transfers.turn() if self.transfers else ():
            self.ipc_channels.send_to_tokenizer.send_output(answer)

    def is_fully_idle(self, for_health_check: bool = False, **more: bool) -> bool:
        # A flush would free what other groups read or write.
        free = for_health_check or not self.transfers
        return free and bool(super().is_fully_idle(for_health_check, **more))

    def on_idle(self) -> None:
        if self.transfers:
            time.sleep(LOOK)
        super().on_idle()
