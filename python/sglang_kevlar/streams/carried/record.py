"""Records a stream's outputs as the items of a carried record, and gives an earlier server's items to the restore."""

from __future__ import annotations

import hashlib
import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import date
from operator import attrgetter
from typing import Any, TypeAlias

import msgspec
from sglang.srt.environ import envs
from sglang.srt.managers.io_struct import BatchStrOutput

from sglang_kevlar.core import clock
from sglang_kevlar.core.failure import RETRY_AFTER_S, Failure, FailureKind
from sglang_kevlar.core.journal import Entry
from sglang_kevlar.core.marks import Marks
from sglang_kevlar.core.queue_rules import QUEUE_FULL
from sglang_kevlar.core.takeover_state import TakeoverState
from sglang_kevlar.core.weights_name import AT_START
from sglang_kevlar.pod_protocol.carried_record import (
    COUNTS_LINE_START,
    HELD_BACK_LINE_START,
    OTHER_MEDIA,
    OTHER_PROMPT,
    REFUSED,
    REFUSED_STATUS,
    VOID_LINE,
)
from sglang_kevlar.server import media
from sglang_kevlar.server.failover import SglangFailover
from sglang_kevlar.server.in_flight import SglangRequest
from sglang_kevlar.streams.carried.draws import Draws
from sglang_kevlar.streams.carried.lines import Binding, History, Item, Lines, Origin, Output, Stamp, Text, join_texts
from sglang_kevlar.streams.carried.replay import Replay
from sglang_kevlar.streams.resumable import messages
from sglang_kevlar.streams.resumable.progress import Arrived, Progress, Recorded, RestoreError, take_messages
from sglang_kevlar.upstream.adapter import messages_api, outputs_api

#: The fields of a batch that have a value in only some rows. Such a row is recorded whole.
_OCCASIONAL_FIELDS = (
    {"request_stats", "weight_versions", "prefill_weight_versions"}
    | {"output_hidden_states", "routed_experts", "indexer_topk", "output_token_sampling_mask"}
) & set(BatchStrOutput.__struct_fields__)
_occasional_fields = attrgetter(*_OCCASIONAL_FIELDS)

#: Takes a ``lora_id``, and returns the digest of the adapter's files; None if it is unknown.
AdapterIdentity: TypeAlias = Callable[[str], str | None]
#: In a record, this and the ``lora_id`` stand for an unknown digest.
_NO_DIGEST = "id "

#: The names of updates mean nothing on another server, and an update from tensors keeps the fingerprint.
_UPDATED_WEIGHTS = "weights that were updated at run time cannot be compared between servers"
_PROMPT_DIFFERENCES = {OTHER_PROMPT: "it renders another prompt", OTHER_MEDIA: "it has got other media"}
#: The router is told if the first token after a resume has had no event for this long.
MIN_HELD_BACK_S = 0.1


def refusal(why: str, kind: FailureKind = "not_continuable") -> Failure:
    """``why``: a clause."""
    return Failure(REFUSED_STATUS, f"this server cannot resume from the record: {why}", kind, reaches_client=False)


@dataclass(slots=True)
class _Part:
    """One generation request of the response: a prompt of a batch, or a choice."""

    number: int
    request: SglangRequest
    #: None until the record has an output of the request
    origin: Origin | None
    #: whether it has tokens of an earlier server, and none of this one yet
    awaits_resume: bool = False
    arrived: list[Arrived] = field(default_factory=list)
    #: see `Output.times`
    times: dict[str, float] = field(default_factory=dict)
    #: `_changing_state` as of the last whole message that this server has recorded
    state: object = None
    #: in a restore: the last whole message, which completes each `Text`
    whole: tuple[Any, TakeoverState] | None = None


class CarriedProgress(Progress):
    """The record of one response. `ResumableStreamHooks` fill it, and restore the outputs of earlier servers."""

    def __init__(
        self,
        failover: SglangFailover,
        adapter_identity: AdapterIdentity,
        lines: Lines,
        replay: Replay | None,
    ) -> None:
        """``replay``: None for a new request."""
        super().__init__("")
        self.replay = replay
        history = None if replay is None else replay.history
        if history is not None:
            self.recorded = Recorded(history.outputs, False, None, max(history.origins, default=0) + 1)
        self._failover = failover
        self._adapter_identity = adapter_identity
        self._lines = lines
        self._history = history or History()
        #: the output of the restore that the endpoint gets next
        self._restored: Output | None = None
        #: by request id
        self._parts: dict[str, _Part] = {}
        self._numbered: list[_Part] = []
        #: for the next line
        self._unsent: list[Item] = []
        self._counts_lines = b""
        #: when the first of those lines was added (monotonic time)
        self._resumed_at = 0.0
        #: the marks that the record has of a request on the fast path
        self._marks: Marks = {}
        self._has_begun = False
        #: whether the router has got `VOID_LINE`
        self._is_void = False
        self.draws = Draws(self._history.draws, self._unsent.append)
        if self._history.binding is not None:
            self.draws.local_time = self._history.binding.local_time
        #: whether this server may resume the requests, as far as is known before the restore
        self.is_admitted = history is None
        #: the value of `RESUME_HEADER` in a refusal, unless the weights are the cause
        self.refusal_cause = REFUSED

    def bind(self, binding: Binding) -> None:
        """Call for a new record, before its first line."""
        self._unsent.append(binding)
        self.draws.local_time = binding.local_time

    def close(self) -> None:
        """The endpoint has ended. This also breaks the reference cycles that would retain the requests."""
        if self.recorded is not None:
            self.recorded.leave()
        self._parts.clear()
        self._numbered.clear()

    @property
    def is_recorded(self) -> bool:
        return True

    # ---- requests

    def name(self, obj: Any) -> None:
        """A resumed request keeps the id that its client knows, unless the id is in use here."""
        if self._has_begun or obj.background:
            self.unrecordable = "it runs in the background, or in several steps"
        self._has_begun = True
        origins = self._history.origins
        origin = origins.get(0) if len(origins) == 1 else None
        if obj.rid is None and origin is not None:
            obj.rid = origin.rid
        # The stream may return before its last attempt here is aborted. A restore draws the same id for a response.
        if self.recorded is not None and isinstance(obj.rid, str) and self._failover.journal.get(obj.rid) is not None:
            obj.rid = None

    def add_request(self, request: SglangRequest) -> bool:
        if not request.is_streamed:
            return False  # with n > 1, SGLang first prefills the prompt by a request without output
        self.unrecordable = self.unrecordable or request.entry.non_resumable_reason
        if request.entry.bound_to is not None:
            self.unrecordable = "only this server has its session"
        number = len(self._numbered)
        origin = self._history.origins.get(number)
        part = _Part(number, request, origin, awaits_resume=origin is not None)
        self._parts[request.entry.rid] = part
        self._numbered.append(part)
        return True

    # ---- recording

    def add_text(self, entry: Entry, text: str, tokens: Sequence[int], joins_last: bool) -> bool:
        if self.unrecordable is not None:
            return True
        if entry.marks != self._marks or entry.weights != AT_START:
            return False
        if joins_last:
            last: Any = self._unsent[-1]
            last[1].extend(tokens)
            self._unsent[-1] = last[0] + text, last[1], 0
        else:
            self._unsent.append((text, list(tokens), 0))
        return True

    def add_short(self, batch: Any, row: int) -> bool:
        part, reason = self._parts.get(batch.rids[row]), batch.finished_reasons[row]
        if part is None or (reason is not None and reason.get("type") == "abort"):
            return True  # nothing to record: the router may resume an aborted stream
        request, entry = part.request, part.request.entry
        if entry.weights != AT_START:
            self.unrecordable = _UPDATED_WEIGHTS
            return True
        tokens = outputs_api.tokens(batch, row)
        if part.awaits_resume:
            part.awaits_resume = False
            restored = max(0, entry.context_tokens - len(tokens) - request.recomputed_now)
            if not self._counts_lines:
                self._resumed_at = clock.monotonic()
            self._counts_lines += b"%b%d %d\n" % (COUNTS_LINE_START, request.recomputed_now, restored)
        state = _changing_state(entry)
        if state != part.state or request.message.return_logprob or not _has_only_tokens(batch, row):
            part.state = state
            self._marks = dict(entry.marks)
            return False
        text = Text(batch.output_strs[row], list(tokens), batch.reasoning_tokens[row], entry.correct_drafts or None)
        part.arrived.append(Arrived(text, messages.position(batch, row)))
        return True

    def add(self, rid: str, position: float, message: bytes) -> None:
        part = self._parts[rid]
        part.arrived.append(Arrived(message, position))
        if part.origin is None:
            request = part.request
            weights = request.takeover_state().identity
            prompt, tokens = _prompt_digests(request)
            part.origin = Origin(part.number, rid, prompt, weights, self._adapter_of(request), tokens)
            self._unsent.append(part.origin)

    def _adapter_of(self, request: SglangRequest) -> str | None:
        if request.adapter is None:
            return None
        return self._adapter_identity(request.adapter) or _NO_DIGEST + request.adapter

    async def _record_output(self, output: Any) -> Any:
        part = None if isinstance(output, list) else self._parts.get(output["meta_info"]["id"])
        if part is None:
            return output
        meta_info = output["meta_info"]
        if part.origin is not None:
            meta_info["id"] = part.origin.rid
        if len(self._parts) > 1:
            _drop_later_tokens(output)
        # The native API shows times. They go last, so that their order does not depend on which ones a server has.
        times = {name: meta_info.pop(name) for name in [name for name in meta_info if type(meta_info[name]) is float]}
        if self._restored is not None:
            times = part.times if self._restored.times is None else self._restored.times
            self._restored = None
        elif self.unrecordable is None and (taken := join_texts(take_messages(part.arrived, output))):
            self._unsent.append(Output(taken, part.number, None if times == part.times else times).shortened())
        part.times = times
        meta_info.update(times)
        return output

    def add_checkpoint(self, event_bytes: int, event_crc: int) -> None:
        """The outputs of all lines that were taken have become these events."""
        if self._unsent:  # otherwise the restore may have outputs left
            self._unsent.insert(0, Stamp(time.time(), (event_bytes, event_crc)))

    def take_lines(self, now: float) -> bytes:
        if self.unrecordable is not None:
            self._unsent.clear()
            lines = b"" if self._is_void else VOID_LINE
            self._is_void = True
            return lines
        if not self._unsent:
            return b""
        lines = self._counts_lines + self._lines.write(self._unsent, now)
        if self._counts_lines and (held_back_s := now - self._resumed_at) >= MIN_HELD_BACK_S:
            lines = b"%b%d\n%b" % (HELD_BACK_LINE_START, held_back_s * 1000, lines)
        self._counts_lines = b""
        self._unsent.clear()
        if self._lines.is_void:
            self.unrecordable = "its record is too large"
            self._is_void = True
        return lines

    # ---- the restore

    def refusal_before_restore(self, requests: Sequence[SglangRequest]) -> Failure | None:
        failure = self._refusal_of_any_request(requests[0])
        if failure is None and any(map(self._has_other_adapter_files, self._numbered)):
            failure = refusal("it has other weights for the LoRA adapter", "weights")
        if failure is None and (cause := next(filter(None, map(self._proven_difference, self._numbered)), None)):
            self.refusal_cause = cause
            failure = refusal(_PROMPT_DIFFERENCES[cause])
        if failure is None and (why := self.unrecordable or self._difference()):
            failure = refusal(why)
        self.is_admitted = failure is None
        return failure

    def _refusal_of_any_request(self, request: SglangRequest) -> Failure | None:
        """A resumed request goes ahead of those that wait, but is refused whenever a new one would be."""
        dispatcher = self._failover.dispatcher
        if (told := dispatcher.detector.refused.find(request.digest)) is not None:
            return Failure(500, f"an equal request has ended a worker group. {told}", "poison")
        if len(dispatcher.waiting) >= dispatcher.args.hold_queue > 0:
            return Failure(503, "the hold queue is full (see --hold-queue)", "queue_full", RETRY_AFTER_S)
        return QUEUE_FULL if dispatcher.sheds(request.priority) else None

    def _has_other_adapter_files(self, part: _Part) -> bool:
        if part.origin is None:
            return False
        first, own = part.origin.adapter, self._adapter_of(part.request)
        are_known = all(each is not None and not each.startswith(_NO_DIGEST) for each in (first, own))
        return are_known and first != own

    def _proven_difference(self, part: _Part) -> bytes | None:
        """`OTHER_PROMPT` or `OTHER_MEDIA`; None if the prompt is the same, or may differ by chance."""
        origin, began_at = part.origin, self.draws.local_time
        if origin is None or origin.tokens is None or began_at is None:
            return None
        prompt, tokens = _prompt_digests(part.request)
        if origin.tokens != tokens:
            # A model's own code may read a clock that `draws` has not replaced.
            return OTHER_PROMPT if began_at.date() == date.today() else None
        has_random_identities = envs.SGLANG_MM_SKIP_COMPUTE_HASH.get()
        return None if origin.prompt == prompt or has_random_identities else OTHER_MEDIA

    def _difference(self) -> str:
        """Why this server would not continue what the record has begun; empty if it would."""
        lifecycles = [channel.lifecycle for channel in self._failover.groups.channels.values()]
        for part in self._numbered:
            if part.origin is None:
                continue
            if part.request.entry.weights != AT_START:
                return _UPDATED_WEIGHTS
            if lifecycles and all(part.origin.identity.differs_from(each.identity) for each in lifecycles):
                return "it has other weights"
            if part.origin.adapter != self._adapter_of(part.request):
                return "its LoRA adapter is not known to be the same"
            if part.origin.prompt != _prompt_digests(part.request)[0]:
                return "its prompt is not known to be the same"
        return ""

    def outputs_to_restore(self) -> Iterator[list[tuple[int, Text | bytes]]]:
        assert self.replay is not None
        for output in self.replay.outputs():
            self._restored = output
            yield [(output.request, message) for message in output.messages]

    def read(self, message: Any) -> tuple[int, Any, TakeoverState]:
        number, content = message
        part = self._numbered[number]
        batch, state = self._decode(part, content)
        limit = part.request.max_new_tokens
        if limit is not None and batch.finished_reasons[0] is None and batch.completion_tokens[0] >= limit:
            raise RestoreError("it has more tokens than the request may generate here")
        return number, batch, state

    @staticmethod
    def _decode(part: _Part, content: Text | bytes) -> tuple[Any, TakeoverState]:
        if isinstance(content, bytes):
            part.whole = messages.read(content)
            batch, state = part.whole
            return msgspec.structs.replace(batch, rids=[""]), state
        assert part.whole is not None, "a request's first message is whole"
        whole, state = part.whole
        batch = msgspec.structs.replace(
            whole,
            rids=[""],
            output_strs=[content.text],
            completion_tokens=[part.request.delivered_tokens + len(content.tokens)],
            reasoning_tokens=[content.reasoning_tokens],
            **outputs_api.token_fields([array("q", content.tokens)]),
            **dict.fromkeys(_OCCASIONAL_FIELDS),
        )
        if content.correct_drafts is not None:
            state = msgspec.structs.replace(state, correct_drafts=content.correct_drafts)
        return batch, state

    def on_restored(self, batch: Any, request: SglangRequest) -> None:
        """Record nothing, because the router has the message."""
        request.replayed_tokens = request.delivered_tokens

    def refusal_of_restore(self, rid: str, why: str) -> Failure:
        return refusal(why)

    def refusal_after_restore(self) -> Failure | None:
        if self.replay is not None and self.replay.unproven_bytes:
            return refusal("it ends before the events that the client has")
        self._history.outputs.clear()  # they take far more memory than the journal's tokens
        return None


def _changing_state(entry: Entry) -> object:
    """Changes whenever `TakeoverState` does, except for its drafts. It costs less to build."""
    return entry.attempt, entry.recomputed_tokens, entry.versions, *entry.marks.items()


def _has_only_tokens(batch: Any, row: int) -> bool:
    if not isinstance(batch, BatchStrOutput) or batch.finished_reasons[row] is not None:
        return False
    has_more = any(values[row] is not None for values in _occasional_fields(batch) if values)
    return not (has_more or outputs_api.was_retracted(batch, row) or messages_api.has_customized_info(batch))


def _drop_later_tokens(output: dict[str, Any]) -> None:
    """SGLang appends to an output's lists while that waits behind other requests' outputs. No restore would do so."""
    meta_info = output["meta_info"]
    count = meta_info["completion_tokens"]
    for fields in (output, meta_info):
        for name, value in fields.items():
            if name.startswith("output_") and isinstance(value, list) and len(value) > count:
                fields[name] = value[:count]


def _prompt_digests(request: SglangRequest) -> tuple[bytes, bytes]:
    """`Origin.prompt` and `Origin.tokens`."""
    tokens, inputs = request.message.input_ids or array("q"), request.message.mm_inputs
    of_tokens = _digest(tokens)
    return of_tokens if inputs is None else _digest(media.with_identities(tokens, inputs)), of_tokens


def _digest(tokens: array[int]) -> bytes:
    return hashlib.blake2b(tokens, digest_size=16).digest()
