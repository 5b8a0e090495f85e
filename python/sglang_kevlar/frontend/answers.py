"""Gives the outputs of worker groups to upstream's code, which makes answers of them, and adds how requests moved."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import Any, TypeAlias

from sglang.srt.managers.io_struct import AbortReq, BatchEmbeddingOutput, GenerateReqInput
from sglang.srt.managers.tokenizer_manager import ReqState

from sglang_kevlar.frontend.client_side import BatchOutput, ClientSide
from sglang_kevlar.frontend.failover import Failover
from sglang_kevlar.frontend.tracing import redirect_span
from sglang_kevlar.frontend.weights_under_way import WeightsUnderWay
from sglang_kevlar.observability.events import Redirect
from sglang_kevlar.upstream.adapter import frontend_api
from sglang_kevlar.upstream.state import unlisted_attributes

Json: TypeAlias = dict[str, Any]


@dataclass
class _GoesOn:
    """What upstream's metrics read of an output that is not the last one."""

    completion_tokens: list[int]
    finished_reasons: tuple[None] = (None,)


class AnswerSide(frontend_api.TokenizerManager, ClientSide):
    """The part of `KevlarTokenizerManager` that `frontend.outputs` and `frontend.requests` call for each request."""

    failover: Failover
    rolling: WeightsUnderWay

    @cached_property
    def _unrestored_state(self) -> str:
        """Why no response that our own groups resume is known to be exact; empty with every supported SGLang."""
        new = unlisted_attributes() if self.plan.kevlar.worker_groups else []
        return f"this SGLang release has request state that is not restored: {', '.join(new)}" if new else ""

    async def deliver(self, batch: BatchOutput) -> None:
        marked = self.failover.requests.redirected or self.rolling.under_way
        if marked and not isinstance(batch, BatchEmbeddingOutput) and batch.customized_info is None:
            # Upstream calls `update_request_meta_info`, where we add to the answers, only if there is such a value.
            batch.customized_info = {}
        await self._handle_batch_output(batch)

    def _count_tokens(self, state: ReqState, tokens: int) -> None:
        if state.obj.log_metrics:
            self.collect_token_metrics(state, _GoesOn([tokens]))

    def finish_aborted(self, abort: AbortReq) -> None:
        state, request = self.rid_to_state.get(abort.rid), self.failover.requests.in_flight.get(abort.rid)
        if request is not None and request.direct is not None:
            request.direct.close()
        self._handle_abort_req(abort)
        if state is None:
            return
        entry = self.failover.requests.journal.get(abort.rid)
        if entry is not None and entry.delivered:
            # Upstream expects such an abort only before the first token, and reports no token counts.
            meta_info = state.out_list[-1]["meta_info"]
            meta_info.update(prompt_tokens=entry.prompt_tokens, cached_tokens=entry.cached_tokens)
        if isinstance(state.obj, GenerateReqInput) and state.obj.stream and self.incremental_streaming_output:
            # Upstream repeats the whole text and the last token here. A client that gets increments would append both.
            state.out_list[-1].update(text="", output_ids=[])

    def delivered_text(self, rid: str) -> str:
        state = self.rid_to_state.get(rid)
        return "" if state is None else state.get_text()

    def redirect_through(self, rid: str, redirect: Redirect) -> None:
        state = self.rid_to_state.get(rid) if self.enable_trace else None
        if state is not None:
            redirect_span(state.time_stats.trace_ctx, redirect)

    def update_request_meta_info(
        self, meta_info: Json, state: ReqState, customized_info: Json, index: int, finish_reason: Json | None
    ) -> None:
        super().update_request_meta_info(meta_info, state, customized_info, index, finish_reason)
        entry = self.failover.requests.journal.get(meta_info["id"])
        if entry is not None and (version := self.rolling.version_of(entry.weights)) is not None:
            # Upstream has put in the version that new requests begin with. This request may have begun with another.
            meta_info["weight_version"] = version
        if entry is not None and entry.redirects:
            meta_info["kevlar"] = {"redirects": entry.redirects, "recomputed_tokens": entry.recomputed_tokens}
            if approximate := entry.approximate or self._unrestored_state:
                meta_info["kevlar"]["approximate"] = approximate
