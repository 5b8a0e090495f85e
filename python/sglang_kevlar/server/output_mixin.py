"""Passes worker outputs to SGLang's code, which builds the responses, and adds failover metadata to them."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from dataclasses import dataclass, fields
from functools import cached_property
from operator import length_hint
from typing import Any, TypeAlias

from sglang.srt.managers.io_struct import AbortReq, BatchEmbeddingOutput, BatchStrOutput, GenerateReqInput
from sglang.srt.managers.tokenizer_manager import ReqState
from sglang.srt.runtime_context import get_observability
from sglang.srt.utils.weight_versions import WeightVersionSpan

from sglang_kevlar.core import clock
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.core.version_spans import VersionStarts, spans_of
from sglang_kevlar.core.weight_labels import true_labels
from sglang_kevlar.http_common import response_marks
from sglang_kevlar.observability.events import Redirect
from sglang_kevlar.server import aborted_output
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.in_flight import SglangRequest
from sglang_kevlar.server.output_processor import SKIPPED_RID
from sglang_kevlar.server.plugin import Rollout
from sglang_kevlar.server.response_sink import BatchOutput, ResponseSink
from sglang_kevlar.server.tracing import redirect_span
from sglang_kevlar.upstream.adapter import detokenizer_api, frontend_api
from sglang_kevlar.upstream.state import unlisted_attributes

logger = logging.getLogger(__name__)
Json: TypeAlias = dict[str, Any]

#: An observability step may fail at every token. It logs at most one failure in this time.
LOG_INTERVAL_S = 10.0
#: how the names of the fields begin in which a `ReqState` collects a response
_OUTPUT_FIELD_PREFIXES = ("text", "output_", "input_", "last_", "customized_info", "request_stats")


@dataclass
class _UnfinishedOutput:
    """What SGLang's metrics read of an output that is not the last one."""

    completion_tokens: list[int]
    finished_reasons: tuple[None] = (None,)


class _Rows(list[str]):
    """The request ids of a batch. Tells which row a loop over them has reached, at no cost for each row."""

    _iterator: Iterator[str] | None = None

    def __iter__(self) -> Iterator[str]:
        iterator = super().__iter__()
        self._iterator = self._iterator or iterator
        return iterator

    @property
    def current(self) -> int | None:
        """None before the first loop has begun."""
        return None if self._iterator is None else len(self) - length_hint(self._iterator) - 1


class _CompletedOutputs(list[Json]):
    """A `ReqState.out_list` that completes the ``meta_info`` of each output. SGLang has no hook for embeddings."""

    def __init__(self, complete: Callable[[Json], None]) -> None:
        self._complete = complete

    def append(self, output: Json) -> None:
        self._complete(output["meta_info"])
        super().append(output)


#: when each observability step last logged a failure
_logged_at: dict[str, float] = {}


def _log_skipped(step: str, error: Exception) -> None:
    now = clock.monotonic()
    if now - _logged_at.get(step, -LOG_INTERVAL_S) >= LOG_INTERVAL_S:
        _logged_at[step] = now
        logger.error("A request is missing from the %s. Its response is not affected", step, exc_info=error)


class OutputMixin(frontend_api.TokenizerManager, ResponseSink):
    """The part of `KevlarTokenizerManager` that `server.output_processor` and `core.dispatcher` call for each
    request."""

    failover: SglangFailover
    rolling: Rollout
    #: whether requests may have `InFlight.worker_meta`; set by the feature whose workers send it
    has_worker_meta = False

    @cached_property
    def _why_never_exact(self) -> str:
        """Why no resumed response is known to be exact; empty with most flags and every supported SGLang."""
        if self.plan.why_approximate:
            return self.plan.why_approximate
        new = unlisted_attributes() if self.plan.kevlar.worker_groups else []
        return f"this SGLang release has request state that is not restored: {', '.join(new)}" if new else ""

    async def deliver(self, batch: BatchOutput) -> None:
        """An exception at one row of the batch ends that request alone."""
        failover = self.failover
        marked = failover.dispatcher.redirected or failover.journal.marked or self.rolling.in_progress
        marked = marked or self.has_worker_meta or bool(failover.groups.replaced_labels)
        rids = batch.rids
        states = list(map(self.rid_to_state.get, rids))
        if marked and isinstance(batch, BatchEmbeddingOutput):
            for state in filter(None, states):
                state.out_list = _CompletedOutputs(self._complete_meta_info)
        elif marked and batch.customized_info is None:
            # SGLang calls `update_request_meta_info`, where we add our metadata, only if this field is set.
            batch.customized_info = {}
        if not isinstance(batch, BatchEmbeddingOutput) and any(batch.reasoning_tokens or ()):
            self._note_reasoning(rids, batch.reasoning_tokens)
        self._trim_matches(batch, states)
        while True:
            batch.rids = rows = _Rows(rids)
            try:
                await self._handle_batch_output(batch)
                return
            except Exception as error:
                if (failed := rows.current) is None:
                    raise  # before the first row, so no request is the cause
                for state in states[:failed]:  # SGLang wakes their endpoints only at the end of its loop
                    if state is not None and state.out_list:
                        state.event.set()
                if (state := states[failed]) is not None:
                    self.rid_to_state.setdefault(rids[failed], state)  # SGLang forgets a request at its last output
                self.failover.dispatcher.fail(rids[failed], error)
                rids = [SKIPPED_RID] * (failed + 1) + rids[failed + 1 :]

    def _trim_matches(self, batch: BatchOutput, states: list[ReqState | None]) -> None:
        """Cut responses at the match of their ``stop_regex``, which may begin in the text of an earlier output."""
        if not isinstance(batch, BatchStrOutput) or not any(batch.finished_reasons):
            return
        for row, (reason, state) in enumerate(zip(batch.finished_reasons, states, strict=True)):
            if state is None or reason is None or not detokenizer_api.has_untrimmed_match(reason):
                continue
            params = self.failover.dispatcher.in_flight[batch.rids[row]].message.sampling_params
            earlier = state.get_text()
            text = detokenizer_api.trim_match(earlier + batch.output_strs[row], reason, params.no_stop_trim)
            batch.output_strs[row] = text[len(earlier) :]
            if not state.obj.stream:  # a stream's client has the earlier text, as it has with SGLang
                state.text = text[: len(earlier)]

    def _note_reasoning(self, rids: list[str], counts: list[int]) -> None:
        """SGLang does not keep these counts, which `aborted_output` needs."""
        for request, count in zip(map(self.failover.dispatcher.in_flight.get, rids), counts, strict=True):
            if request is not None:
                request.reasoning_tokens = count

    # ---- observability, which SGLang runs inside that loop, and whose failure no client should notice

    def keep_allowed_labels(self, request: Any) -> None:
        """Drop custom metric labels that the server does not have, as SGLang's OpenAI endpoints do."""
        if isinstance(request, GenerateReqInput) and isinstance(request.custom_labels, dict):
            allowed = get_observability().tokenizer_metrics_allowed_custom_labels or ()
            request.custom_labels = {name: value for name, value in request.custom_labels.items() if name in allowed}

    def collect_metrics(self, state: ReqState, recv_obj: Any, i: int, request_stats: Any) -> None:
        request = self.failover.dispatcher.in_flight.get(state.obj.rid)
        try:
            if request is not None and request.replayed_tokens:
                self.collect_resumed_metrics(state, recv_obj, i, request.replayed_tokens)
            else:
                super().collect_metrics(state, recv_obj, i, request_stats)
        except Exception as error:
            _log_skipped("metrics", error)

    def dump_requests(self, *args: Any, **kwargs: Any) -> None:
        try:
            super().dump_requests(*args, **kwargs)
        except Exception as error:
            _log_skipped("request dump", error)

    def record_request_for_crash_dump(self, *args: Any, **kwargs: Any) -> None:
        try:
            super().record_request_for_crash_dump(*args, **kwargs)
        except Exception as error:
            _log_skipped("crash dump", error)

    def convert_to_span_attrs(self, *args: Any, **kwargs: Any) -> Json:
        try:
            return dict(super().convert_to_span_attrs(*args, **kwargs))
        except Exception as error:
            _log_skipped("trace", error)
            return {}

    def _count_tokens(self, state: ReqState, tokens: int) -> None:
        if state.obj.log_metrics:
            self.collect_token_metrics(state, _UnfinishedOutput([tokens]))

    def finish_aborted(self, abort: AbortReq) -> None:
        state, request = self.rid_to_state.get(abort.rid), self.failover.dispatcher.in_flight.get(abort.rid)
        if request is not None and not request.is_relayed and request.fast_path is not None:
            request.fast_path.close()
        # The frontend's own abort has no versions, and neither has that of a group that has yet to resume the request.
        if request is not None and (spans := spans_of(request.entry.versions, request.delivered_tokens)):
            abort.weight_versions = [WeightVersionSpan(**span._asdict()) for span in spans]
        try:
            self._handle_abort_req(abort)
        except Exception:
            logger.exception("Request %r ends without its partial output, which could not be converted", abort.rid)
            if state is not None:
                self._finish_empty(abort, state)
            return
        if state is None:
            return
        meta_info = state.out_list[-1]["meta_info"]
        self._complete_meta_info(meta_info)
        if request is not None and isinstance(state.obj, GenerateReqInput):
            aborted_output.complete(meta_info, request, state)
        if isinstance(state.obj, GenerateReqInput) and state.obj.stream and self.incremental_streaming_output:
            aborted_output.drop_repeated(state.out_list[-1])

    def _finish_empty(self, abort: AbortReq, state: ReqState) -> None:
        self.rid_to_state.pop(abort.rid, None)
        reason = abort.finished_reason or {"type": "abort", "message": abort.abort_message or "Aborted"}
        meta_info = {"id": abort.rid, "finish_reason": reason, "prompt_tokens": 0, "completion_tokens": 0}
        state.out_list.append({"text": "", "output_ids": [], "meta_info": meta_info})
        state.finished = True
        state.event.set()

    def forget_output(self, rid: str) -> None:
        if (state := self.rid_to_state.get(rid)) is None:
            return
        # The endpoint waits on this very object.
        empty = type(state)([], False, state.event, state.obj, state.time_stats)
        for field in fields(state):
            if field.name.startswith(_OUTPUT_FIELD_PREFIXES):
                setattr(state, field.name, getattr(empty, field.name))

    def delivered_text(self, rid: str) -> str:
        state = self.rid_to_state.get(rid)
        return "" if state is None else state.get_text()

    def on_migration_complete(self, rid: str, redirect: Redirect) -> None:
        state = self.rid_to_state.get(rid) if self.enable_trace else None
        try:
            if state is not None:
                redirect_span(state.time_stats.trace_ctx, redirect)
        except Exception as error:
            _log_skipped("trace", error)

    def _complete_meta_info(self, meta_info: Json) -> None:
        request = self.failover.dispatcher.in_flight.get(meta_info["id"])
        if request is None or request.is_relayed:
            return
        # SGLang has filled in the frontend's weight version. The request's group may have another one.
        if (version := self.rolling.version_of(request.entry.weights)) is not None:
            meta_info["weight_version"] = version
        if request.ran_on is not None and request.ran_on.group in self.failover.groups.replaced_labels:
            self._relabel(request.ran_on, request.entry.versions, meta_info)
        if request.worker_meta is not None:
            request.worker_meta.add_to(meta_info)
        if request.entry.redirects or request.entry.marks:
            self._add_marks(request, meta_info)

    def _relabel(self, lifecycle: GroupLifecycle, versions: VersionStarts, meta_info: Json) -> None:
        """The group has, or had, other weights than the version that its scheduler reports (`core.weight_labels`)."""
        replaced = self.failover.groups.replaced_labels[lifecycle.group]
        if lifecycle.has_replaced_weights:
            meta_info["weight_version"] = replaced
        elif all(version != replaced for _, version in versions):
            return  # it has come since the update, perhaps with tokens of the original weights from another group
        for field in ("weight_versions", "prefill_weight_versions"):
            spans = meta_info.get(field, ())
            labels = true_labels([span["version"] for span in spans], replaced, lifecycle.has_replaced_weights)
            for span, label in zip(spans, labels, strict=True):
                span["version"] = label

    def _add_marks(self, request: SglangRequest, meta_info: Json) -> None:
        """Most endpoints drop ``meta_info``, so the outcome takes the marks past them, to `server.middleware`."""
        entry = request.entry
        has_resumed = entry.redirects and entry.delivered
        if has_resumed and self._why_never_exact and "approximate" not in entry.marks:
            self.failover.journal.add_mark(entry, "approximate", self._why_never_exact)
        counts = {"redirects": entry.redirects, "recomputed_tokens": entry.recomputed_tokens}
        response_marks.in_meta_info(meta_info, {**counts, **entry.marks})
        if request.outcome is not None:
            request.outcome.marks.update(entry.marks)

    def update_request_meta_info(
        self, meta_info: Json, state: ReqState, customized_info: Json, index: int, finish_reason: Json | None
    ) -> None:
        super().update_request_meta_info(meta_info, state, customized_info, index, finish_reason)
        self._complete_meta_info(meta_info)
