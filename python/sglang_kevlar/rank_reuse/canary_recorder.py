"""Records the canary while a rank serves: after its weights have changed, and when clients use a LoRA adapter.

A client's request begins the recording, because only that shows that an update is complete. The canary then runs in the
clients' batches, so that nobody waits for it. An admin call that needs an idle scheduler aborts it. All ranks do the
same in the same step, except in `defer_messages`.
"""

from __future__ import annotations

from typing import Any

from sglang.srt.managers.io_struct import (
    AbortReq,
    ContinueGenerationReqInput,
    TokenizedGenerateReqInput,
    UnloadLoRAAdapterReqInput,
)

from sglang_kevlar.core.resume_state import MIGRATED_SUFFIX
from sglang_kevlar.rank_reuse.canary import Adapter, Canary
from sglang_kevlar.upstream.adapter import kv_api
from sglang_kevlar.upstream.adapter.reset import holds_any, live_requests, may_generate, may_need_idle_scheduler
from sglang_kevlar.worker.messages import CANARY_RID_PREFIX, is_probe

#: After so many recordings without a result, the next one waits for other weights.
MAX_FAILURES = 3
#: An aborted request leaves the scheduler within three steps. No admin call waits for more than these.
MAX_DEFERRED_STEPS = 8


class CanaryRecorder:
    """Belongs to one scheduler, like its canary."""

    def __init__(self, scheduler: Any, canary: Canary, weight_writers: tuple[type, ...]) -> None:
        """``weight_writers``: the types of the messages that may change the weights."""
        self._scheduler = scheduler
        self._canary = canary
        self._weight_writers = weight_writers
        self._failures = 0
        self.forget_requests()

    def forget_requests(self) -> None:
        """The scheduler has dropped its requests."""
        #: the canary's requests, until the scheduler holds none of them
        self._reqs: list[Any] = []
        self._adapter: Adapter = None
        #: whether their results are of no use, because an admin call has come
        self._is_cancelled = False
        self._deferred_steps = 0
        #: whether this step's messages may begin a recording
        self._is_prompted = False

    @property
    def is_recording(self) -> bool:
        return bool(self._reqs)

    def defer_messages(self, messages: list[Any]) -> tuple[list[Any], list[Any]]:
        """See `RankPlugin.defer_messages`."""
        if not self._reqs or self._deferred_steps >= MAX_DEFERRED_STEPS:
            return messages, []
        first = next((place for place, message in enumerate(messages) if may_need_idle_scheduler(message)), None)
        if first is None or not holds_any(self._scheduler, self._reqs):
            return messages, []
        self._deferred_steps += 1
        abort = [AbortReq(rid=CANARY_RID_PREFIX)] if self._deferred_steps == 1 else []
        return [*messages[:first], *abort], messages[first:]

    def before_messages(self, messages: list[Any]) -> None:
        if self._reqs and not holds_any(self._scheduler, self._reqs):
            self._finish()
        for message in messages:
            if isinstance(message, TokenizedGenerateReqInput):
                self._is_prompted |= self._canary.lacks(message.lora_id)
            elif isinstance(message, ContinueGenerationReqInput):
                self._is_prompted = True  # requests may have waited through the update
            elif isinstance(message, AbortReq):
                self._is_cancelled |= any(message.matches(req.rid) for req in self._reqs)
            elif isinstance(message, UnloadLoRAAdapterReqInput):
                self._canary.references.pop(message.lora_id, None)
                self._is_cancelled |= message.lora_id == self._adapter
            elif isinstance(message, self._weight_writers):
                self._canary.references.clear()
                self._is_cancelled = True
                self._is_prompted = True  # SGLang holds requests and the end of a pause until memory resumes
                self._failures = 0

    def after_messages(self, may_begin: bool) -> None:
        """``may_begin``: False if no reset would follow an exception anyway."""
        is_due = may_begin and self._is_prompted and not self._reqs and self._failures < MAX_FAILURES
        self._is_prompted = False
        if not is_due or not may_generate(self._scheduler):
            return
        # The canary takes a client's adapter, so that it displaces none from the device.
        for req in live_requests(self._scheduler):
            if self._canary.lacks(req.lora_id) and not req.finished() and not is_probe(req):
                self._begin(req.lora_id)
                return

    def _begin(self, adapter: Adapter) -> None:
        scheduler = self._scheduler
        name = f"{CANARY_RID_PREFIX}{scheduler.forward_ct}"
        for number, request in enumerate(self._canary.requests(adapter)):
            request.rid = f"{name}.{number}{MIGRATED_SUFFIX}"
            request.cache_salt = name  # an update need not flush the KV of earlier weights
            request.stream = False
            request.no_logs = True
            request.sampling_params.custom_params = {"kevlar_shadow": False}
            for field, value in kv_api.fields_to_skip_insertion().items():
                setattr(request, field, value)
            scheduler.handle_generate_request(request)
        self._reqs = [req for req in live_requests(scheduler) if req.rid.startswith(CANARY_RID_PREFIX)]
        self._adapter = adapter
        self._is_cancelled = False
        if not self._reqs:
            self._failures += 1

    def _finish(self) -> None:
        if not self._is_cancelled and not self._canary.add_reference(self._adapter, self._reqs):
            self._failures += 1
        self.forget_requests()
