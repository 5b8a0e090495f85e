"""SGLang's side of a request in flight: the message for each attempt, and the removal of text that is sent again."""

from __future__ import annotations

import copy
import pickle
import secrets
from array import array
from collections.abc import Hashable
from functools import cached_property
from hashlib import blake2b
from typing import Any, Protocol, TypeAlias

from sglang.srt.managers import io_struct
from sglang.srt.managers.io_struct import TokenizedEmbeddingReqInput, TokenizedGenerateReqInput

from sglang_kevlar.core import request_fields
from sglang_kevlar.core.attribution_line import AttributionLine
from sglang_kevlar.core.in_flight import InFlight
from sglang_kevlar.core.journal import Attempt, Entry
from sglang_kevlar.core.prefix_index import block_hashes
from sglang_kevlar.core.request_fields import Effect
from sglang_kevlar.pod_protocol.outage import ROUTER_HEADER
from sglang_kevlar.server import media
from sglang_kevlar.server.fast_path import FastPathWriter
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.worker.messages import as_resumed

TokenizedRequest: TypeAlias = TokenizedGenerateReqInput | TokenizedEmbeddingReqInput

#: After a failover, a response that is not streamed reports this often: trials and the stall end with its first output.
RESUMED_JOURNAL_INTERVAL = 4


class TextMismatchError(Exception):
    """The new group decoded a request's earlier tokens to another text, so the text cannot resume exactly."""


class MetaInfoSource(Protocol):
    def add_to(self, meta_info: dict[str, Any]) -> None:
        """Complete the ``meta_info`` of an output."""


class SglangRequest(InFlight):
    """A tokenized request of SGLang. After a failover, `new_text` drops the text that its client already has."""

    outcome: RequestOutcome | None
    #: None without a tokenizer
    attribution_line: AttributionLine | None = None

    def __init__(
        self, entry: Entry, message: TokenizedRequest, outcome: RequestOutcome | None, journal_interval: int
    ) -> None:
        super().__init__(entry, outcome)
        self.max_new_tokens = message.sampling_params.max_new_tokens
        self.ignores_eos = bool(message.sampling_params.ignore_eos)
        #: the client's stream, if its tokens may bypass SGLang's endpoint
        self.fast_path = None if outcome is None else outcome.fast_path
        #: writes the current attempt's tokens to ``fast_path``; None until the attempt's first output, and during
        #: resent text or an unsettled retry
        self.writer: FastPathWriter | None = None
        #: when the current group scheduled the request (monotonic time)
        self.begun_at = 0.0
        #: whether the client gets tokens before the end. `message` is a stream for most other requests too.
        self.is_streamed = isinstance(message, TokenizedGenerateReqInput) and bool(message.stream)
        self.has_stop_strings = bool(message.sampling_params.stop_strs or message.sampling_params.stop_regex_strs)
        #: how many of the delivered tokens are reasoning, as of the last output that went through the endpoint
        self.reasoning_tokens = 0
        #: how many of them came from a carried record; the metrics of the server that generated them have them
        self.replayed_tokens = 0
        #: whether the current group has reported that it runs the request
        self.has_start_report = False
        #: how many tokens the current group recomputed
        self.recomputed_now = 0
        #: fields of ``meta_info`` that only the group knows
        self.worker_meta: MetaInfoSource | None = None
        #: what `for_attempt` copies
        self.message = _journalled(message, journal_interval, entry.non_resumable_reason is None)
        self._journal_interval = journal_interval
        self._blocks: array[int] | None = None
        #: The text that the new group has sent again so far. None when that group has come to new text.
        self._resent: str | None = None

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
            if self.attribution_line is not None:
                tokens = self.attribution_line.tokens_without(tokens)
            self._blocks = block_hashes(tokens, namespace)
        return self._blocks

    @cached_property
    def needs_exact_group(self) -> bool:
        """Whether the request has a field whose state a resume through SGLang's HTTP API would lose."""
        if not isinstance(self.message, TokenizedGenerateReqInput):
            return False
        value_of = request_fields.lookup_in(self.message)
        if request_fields.first_used(value_of, Effect.LOST_STATE, Effect.LOST_DATA, in_token_mode=True):
            return True
        is_greedy = self.message.sampling_params.top_k == 1
        return not is_greedy and bool(request_fields.needing_history(value_of, {}, False, True))

    @property
    def adapter(self) -> str | None:
        return self.message.lora_id

    @property
    def is_from_router(self) -> bool:
        outcome = self.outcome
        return isinstance(outcome, RequestOutcome) and any(name == ROUTER_HEADER for name, _ in outcome.headers)

    @property
    def fingerprint(self) -> frozenset[Hashable]:
        """Its call and its prompt. Requests that have one of them in common may fail for the same reason."""
        prompt = hash((self.message.input_ids or array("q")).tobytes())
        return frozenset((prompt,) if self.call is None else (prompt, self.call))

    @property
    def is_resending_text(self) -> bool:
        """Whether the new group is still sending text that the client has already."""
        return self._resent is not None

    @property
    def may_start_again(self) -> bool:
        kept = None if self.outcome is None else self.outcome.kept
        is_restored = kept is not None and kept.is_restored
        entry = self.entry
        return not (self.is_streamed or self.is_lent or is_restored or entry.has_begun) and entry.bound_to is None

    def forget_output(self) -> None:
        super().forget_output()
        self.worker_meta = None
        self.reasoning_tokens = 0
        if self.outcome is not None and self.outcome.kept is not None:
            self.outcome.kept.forget_output()

    def for_attempt(self, attempt: Attempt, other_host: bool = False) -> TokenizedRequest:
        """A copy of the message for this attempt. The original stays unchanged for later attempts."""
        resume = self.entry.resume_state()
        self._resent = "" if resume is not None else None
        self.writer = None
        self.has_start_report = False
        self.recomputed_now = 0
        message = copy.copy(self.message)
        message.rid = attempt.wire_rid
        if message.mm_inputs is not None:
            message.mm_inputs = media.for_attempt(message.mm_inputs, by_value=other_host)
        if isinstance(self.outcome, RequestOutcome) and self.outcome.on_dispatch is not None:
            self.outcome.on_dispatch()
        interval = message.sampling_params.stream_interval or 0
        if resume is not None and not self.is_streamed and interval > RESUMED_JOURNAL_INTERVAL:
            interval = RESUMED_JOURNAL_INTERVAL
            message.sampling_params = copy.copy(message.sampling_params)
            message.sampling_params.stream_interval = interval
        reports_rarely = interval > RESUMED_JOURNAL_INTERVAL
        # A client may name any interval, and must not prolong its trials by that.
        self.max_unreported_tokens = min(interval, self._journal_interval) - 1 if reports_rarely else 0
        return message if resume is None else as_resumed(message, resume)

    def digest(self) -> bytes:
        return digest_of(self.message)

    def close(self) -> None:
        if self.fast_path is not None:
            self.fast_path.close()
        self.writer = None  # break a reference cycle that retains the prompt and the output

    def avoid_cached_kv(self) -> None:
        """Let later attempts find no KV but their own, in any radix tree, pool or shadow."""
        self.message.cache_salt = f"kevlar-retry-{secrets.token_hex(16)}"
        self._blocks = None

    def new_text(self, text: str, delivered: str) -> str:
        """The part of ``text`` that the client does not have yet. ``delivered`` is the text that the client has.

        The detokenizer of the new group decodes a resumed request from its first token on, so it sends the earlier text
        again, in one or several parts. Raises TextMismatchError if that text differs from ``delivered``.
        """
        if self._resent is None:
            return text
        self._resent += text
        if len(self._resent) < len(delivered):
            if not delivered.startswith(self._resent):
                raise TextMismatchError
            return ""
        if not self._resent.startswith(delivered):
            raise TextMismatchError
        rest = self._resent[len(delivered) :]
        self._resent = None
        return rest


def _journalled(message: TokenizedRequest, interval: int, continuable: bool) -> TokenizedRequest:
    """Turn a non-streaming request into a stream, so that the journal gets its tokens as they are generated.

    SGLang's reports of a non-streaming request include text that may later turn out to be part of a stop string. In a
    stream it holds such text back, so the journal gets only text that stays. A stream also reports its first token.

    A request that cannot be resumed stays as it is, and reports nothing before its end (`runtime.bootstrap` turns
    SGLang's interval off). If its group is lost, its client has seen nothing, and the request runs again.
    """
    message = copy.copy(message)
    if isinstance(message, TokenizedGenerateReqInput) and not message.stream and continuable:
        message.stream = True
        message.sampling_params = copy.copy(message.sampling_params)
        message.sampling_params.stream_interval = interval
    return message


def digest_of(request: TokenizedRequest) -> bytes:
    """A digest over all that makes a scheduler compute something else."""
    same = copy.copy(request)
    same.rid, same.http_worker_ipc, same.time_stats, same.mm_inputs = None, None, None, None
    try:
        encoded = io_struct.msgpack_encode(same)
    except (TypeError, ValueError, OverflowError, RecursionError):  # only a pickle holds numbers of any size
        encoded = pickle.dumps(same)
    digest = blake2b(encoded, digest_size=16)
    if request.mm_inputs is not None:  # its features cannot be encoded here, and have identities
        digest.update(repr([item.pad_values for item in request.mm_inputs.mm_items]).encode())
    return digest.digest()
