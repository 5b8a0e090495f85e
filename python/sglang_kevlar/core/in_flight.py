"""A request in flight: the message to send to a group, the HTTP request it belongs to, and what its client has got."""

from __future__ import annotations

import copy
import secrets
from array import array
from collections.abc import Hashable, Mapping
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, TypeAlias

from sglang.srt.managers.io_struct import TokenizedEmbeddingReqInput, TokenizedGenerateReqInput

from sglang_kevlar.core.journal import Attempt, Entry
from sglang_kevlar.core.outcome import RequestOutcome
from sglang_kevlar.core.prefix_index import block_hashes
from sglang_kevlar.core.weights_name import WeightsName
from sglang_kevlar.kv.disaggregation.transfer_paths import KvPath
from sglang_kevlar.kv.persistent.request_context import context_of
from sglang_kevlar.server import media
from sglang_kevlar.worker.messages import CopyKvEarlyReq, TransferKvReq, as_resumed

if TYPE_CHECKING:
    from sglang_kevlar.core.retry import PendingRetry
    from sglang_kevlar.router.external.worker_meta import WorkerMeta
    from sglang_kevlar.server.fast_path import FastPathWriter

TokenizedRequest: TypeAlias = TokenizedGenerateReqInput | TokenizedEmbeddingReqInput


class TextMismatchError(Exception):
    """The new group of a moved request decoded the earlier tokens to another text. So the text cannot go on exactly."""


@dataclass(slots=True, eq=False)
class Call:
    """One call of a client. It has several requests if it is a batch or has n > 1, and all get the same weights."""

    #: name of the weights; None until the first request was submitted
    weights: WeightsName | None = None
    #: whether a request of this call was given to a group
    begun: bool = False
    #: whether its client has got something; all of its requests were submitted before
    answered: bool = False
    #: True when no group has the weights any more. Further requests of this call are then refused.
    refused: bool = False
    #: the ids that its client gave: one for the whole call, or one for each text
    names: list[str] = field(default_factory=list)
    #: those of them that were aborted
    aborted: set[str] = field(default_factory=set)
    #: whether a text of it is or was tokenized, and whether an abort of all requests has come since
    tokenizes: bool = False
    all_aborted: bool = False
    #: the ids of its requests
    requests: list[str] = field(default_factory=list)
    #: the ``lora_id`` of each adapter that it takes
    adapters: set[str] = field(default_factory=set)

    def runs(self, in_flight: Mapping[str, InFlight]) -> bool:
        """Whether groups may have to do more for it. Its client may take as long as it likes to read the answer."""
        return not self.answered or not in_flight.keys().isdisjoint(self.requests)


@dataclass(frozen=True)
class HandedOver:
    """The request goes on in another group because its prompt is computed."""

    #: the group that computed it
    group: int
    #: when the client got its last token from there (monotonic time)
    since: float


def _has_stop_texts(message: TokenizedRequest) -> bool:
    params = message.sampling_params
    return bool(params.stop_strs or params.stop_regex_strs)


class InFlight:
    """What the frontend knows of a request between `Failover.submit` and the request's end."""

    def __init__(
        self, entry: Entry, message: TokenizedRequest, outcome: RequestOutcome | None, journal_interval: int
    ) -> None:
        self.entry = entry
        self.outcome = outcome
        #: the way of its tokens past the endpoint, or None, and its part that belongs to the attempt
        self.direct = None if outcome is None else outcome.direct
        self.line: FastPathWriter | None = None
        self.call: Call | None = None
        self.abort_requested = False
        #: the group that has the shadow of this request's KV, after the request's own group was lost
        self.preferred_group: int | None = None
        #: True when the last output has come. The client may use the request's id again from then on.
        self.ended = False
        #: When the client got its last token (monotonic time). None if this request's latency is not measured.
        self.waits_since: float | None = None
        #: when its group began to compute it (monotonic time)
        self.begun_at = 0.0
        #: Whether tokens may come late and together: those whose text can be the beginning of a stop string.
        self.holds_back = _has_stop_texts(message)
        #: how many tokens the request's new group computed again
        self.recomputed_now = 0
        #: set while the next token is the first one after a hand-over
        self.handed_over: HandedOver | None = None
        #: until when no hand-over is tried (monotonic time)
        self.stays_until = 0.0
        #: how often its KV could not be copied for a hand-over
        self.failed_copies = 0
        #: set when a group has failed this request, which another one then tries
        self.doubt: PendingRetry | None = None
        #: the fields of ``meta_info`` that external workers have sent; None before the first
        self.worker_meta: WorkerMeta | None = None
        #: the groups whose queues were full for this request
        self.full_groups: frozenset[int] = frozenset()
        #: what `for_attempt` copies
        self.message = _journalled(message, journal_interval, entry.not_continuable is None)
        self._blocks: array[int] | None = None
        #: files with features that were made for the attempt, and are deleted with this list
        self._features: list[media.SharedFile] = []
        #: The text that the new group has sent again so far. None when that group has come to new text.
        self._replayed: str | None = None

    @property
    def blocks(self) -> array[int]:
        """Hashes of the prompt's blocks, for the router. They are kept, since hashing takes longer than sending."""
        if self._blocks is None:
            message = self.message
            # Prompts that differ in one of these share no KV, even if their tokens are the same.
            parts = [message.lora_id, None, None]
            if isinstance(message, TokenizedGenerateReqInput):
                parts[1:] = message.extra_key, message.cache_salt
            namespace = "\0".join(part or "" for part in parts)
            tokens = message.input_ids or array("q")
            if message.mm_inputs is not None:
                tokens = media.with_identities(tokens, message.mm_inputs)
            self._blocks = block_hashes(tokens, namespace)
        return self._blocks

    @property
    def adapter(self) -> str | None:
        """The ``lora_id`` of the LoRA adapter with which it runs."""
        adapter: str | None = self.message.lora_id
        return adapter

    @property
    def likeness(self) -> frozenset[Hashable]:
        """Its call and its prompt. Requests that have one of them in common may fail for the same reason."""
        prompt = hash((self.message.input_ids or array("q")).tobytes())
        return frozenset((prompt,) if self.call is None else (prompt, self.call))

    @property
    def replaying(self) -> bool:
        """Whether the new group is still sending text that the client has already."""
        return self._replayed is not None

    def for_attempt(self, attempt: Attempt, other_host: bool = False) -> TokenizedRequest:
        """A copy of the message for this attempt. The original stays unchanged for later attempts."""
        resume = self.entry.resume_state()
        self._replayed = "" if resume is not None else None
        self.line = None
        self.recomputed_now = 0
        self.handed_over = None
        message = copy.copy(self.message)
        message.rid = attempt.wire_rid
        if message.mm_inputs is not None:
            message.mm_inputs, self._features = media.for_attempt(message.mm_inputs, by_value=other_host)
        return message if resume is None else as_resumed(message, resume)

    def avoid_cached_kv(self) -> None:
        """Let later attempts find no KV but their own, in any radix tree, pool or shadow."""
        self.message.cache_salt = f"kevlar-retry-{secrets.token_hex(16)}"
        self._blocks = None

    @property
    def leaves_kv(self) -> bool:
        """Whether the client lets other groups find the KV of this request."""
        custom = self.message.sampling_params.custom_params
        return not (isinstance(custom, dict) and custom.get("kevlar_shadow") is False)

    def copy_early(self, way: KvPath, source: str) -> CopyKvEarlyReq | TransferKvReq | None:
        """What tells another group to copy the KV of this request before the request comes.

        None if a group can only find that KV with the request itself. ``source``: where SGLang's transfer is asked for
        it, if it goes that way.
        """
        attempt = self.entry.attempt
        if attempt is None or self.message.mm_inputs is not None or (context := context_of(self.message)) is None:
            return None
        (extra_key, cache_salt), tokens = context
        tokens.extend(self.entry.delivered)
        fields = {"rid": attempt.wire_rid, "extra_key": extra_key, "cache_salt": cache_salt, "tokens": tokens}
        if way == "transfer":
            return TransferKvReq(**fields, source=source, room=secrets.randbits(62))
        return CopyKvEarlyReq(**fields, arrives=way == "copies")

    def new_text(self, text: str, delivered: str) -> str:
        """The part of ``text`` that the client does not have yet. ``delivered`` is the text that the client has.

        The detokenizer of the new group decodes a resumed request from its first token on, so it sends the earlier text
        again, in one or several parts. Raises TextMismatchError if that text differs from ``delivered``.
        """
        if self._replayed is None:
            return text
        self._replayed += text
        if len(self._replayed) < len(delivered):
            if not delivered.startswith(self._replayed):
                raise TextMismatchError
            return ""
        if not self._replayed.startswith(delivered):
            raise TextMismatchError
        rest = self._replayed[len(delivered) :]
        self._replayed = None
        return rest


def _journalled(message: TokenizedRequest, interval: int, continuable: bool) -> TokenizedRequest:
    """Turn a request whose client does not stream into a stream, so that the journal gets its tokens as they are made.

    Upstream reports a request without a stream every 50 tokens only, and includes text that may later turn out to be
    part of a stop string. In a stream it holds such text back, so the journal gets only text that stays.

    A request that cannot be continued elsewhere stays as it is, and reports nothing before its end (`worker.rank` turns
    upstream's interval off). If its group is lost, its client has seen nothing, and the request simply runs again.
    """
    message = copy.copy(message)
    if isinstance(message, TokenizedGenerateReqInput) and not message.stream and continuable:
        message.stream = True
        message.sampling_params = copy.copy(message.sampling_params)
        message.sampling_params.stream_interval = interval
    return message
