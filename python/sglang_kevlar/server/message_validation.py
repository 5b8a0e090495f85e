"""Rejects requests that would crash a scheduler on receipt, before they enter the journal.

SGLang validates few client values: `regex: 5` and `top_k: 10**30` pass. A value that cannot be encoded would raise when
the request is sent, perhaps during a failover. A value of the wrong type crashes the scheduler that receives it, and
after a failover the next one: either when the message is decoded (msgpack), or when the value is first used (pickle,
SGLang's default for text models).
"""

from __future__ import annotations

import copy
import pickle
import re
from collections.abc import Callable
from operator import attrgetter
from typing import Any, get_args

import msgspec
from sglang.srt.constants import HEALTH_CHECK_RID_PREFIX
from sglang.srt.managers import io_struct
from sglang.srt.managers.embed_types import PositionalEmbeds
from sglang.srt.managers.io_struct import TokenizedEmbeddingReqInput, TokenizedGenerateReqInput
from sglang.srt.sampling.sampling_params import SamplingParams
from sglang.srt.utils.msgpack_utils import dec_hook, enc_hook, ext_hook

from sglang_kevlar.core.failure import InvalidRequestError
from sglang_kevlar.upstream.adapter import frontend_api

#: Schedulers put these sampling parameters into int32 tensors, and a number that does not fit raises an error there.
_INT32 = ("top_k", "min_new_tokens")
#: fields with positions in the prompt, which SGLang uses as indices
_POSITIONS = ("multi_item_delimiter_indices", "token_indices_to_pool")
#: errors that encoding or decoding a wrong message can raise
_ERRORS = (msgspec.MsgspecError, pickle.PicklingError, TypeError, ValueError, OverflowError, RecursionError)
#: Headroom for the recursion limit, which covers both the extra nesting of a value inside its message and the deeper
#: call stack from which the message is sent.
_RECURSION_HEADROOM = 100
#: maximum length of the cause in an error response
_CAUSE_LENGTH = 200

#: These check the types of messages that will be pickled. They are lax: `16.0` passes for `16`, as it does SGLang.
_encoder = msgspec.msgpack.Encoder(enc_hook=enc_hook)
_lax_decoders = {
    kind: msgspec.msgpack.Decoder(kind, strict=False, dec_hook=dec_hook, ext_hook=ext_hook)
    for kind in (TokenizedGenerateReqInput, TokenizedEmbeddingReqInput)
}


def check_request(message: TokenizedGenerateReqInput | TokenizedEmbeddingReqInput) -> None:
    """Raise InvalidRequestError, naming the request, if a scheduler could not accept it.

    This encodes and decodes the message once, which takes 5 to 10 us with 2,000 tokens.
    """
    try:
        if message.rid.startswith(HEALTH_CHECK_RID_PREFIX):
            # SGLang never responds to a request with such an id, so the client would wait forever.
            raise InvalidRequestError(f"a request id must not start with {HEALTH_CHECK_RID_PREFIX}")
        if isinstance(message, TokenizedGenerateReqInput) and isinstance(message.return_logprob, list):
            # Clients may send a list for a single prompt too. SGLang then only checks whether it is empty.
            message.return_logprob = bool(message.return_logprob)
        _check_fields(message)
        for name in _INT32:
            if not -(2**31) <= getattr(message.sampling_params, name) < 2**31:
                raise InvalidRequestError(f"sampling_params.{name}: it is out of range")
        if isinstance(message, TokenizedGenerateReqInput) and message.return_logprob and message.logprob_start_len < -1:
            # This would fail an assertion in SGLang's scheduler during prefill.
            raise InvalidRequestError(f"logprob_start_len: it must be at least -1, got {message.logprob_start_len}")
        overrides = message.positional_embed_overrides
        if overrides is not None and not isinstance(overrides, PositionalEmbeds):
            raise InvalidRequestError("positional_embed_overrides: it has no positions and embeddings")
        if overrides is not None:
            _check_positions("positional_embed_overrides", overrides.positions, message)
        for name in _POSITIONS:
            if (positions := getattr(message, name)) is not None:
                _check_positions(name, positions, message)
        message.token_indices_to_pool = message.token_indices_to_pool or None  # SGLang fails on an empty list
        names, values = _NUMBERS[type(message)]
        for name, value in zip(names, values(message), strict=True):
            # A number of any size can be pickled, but the scheduler's tensors and sockets take 64 bits at most.
            if isinstance(value, int) and not -(2**63) <= value < 2**63:
                raise InvalidRequestError(f"{name}: it is out of range")
    except InvalidRequestError as error:
        raise InvalidRequestError(f"request {printable(message.rid)}: {error}") from error.__cause__


def _check_fields(message: TokenizedGenerateReqInput | TokenizedEmbeddingReqInput) -> None:
    if io_struct._USE_PICKLE_IPC:
        _check_types(message)
    if not frontend_api.pickles_messages():
        bare = copy.copy(message)
        bare.mm_inputs = None  # holds objects that are local to this process (`server.media`)
        check_message(bare)


def _check_positions(name: str, positions: list[int], message: Any) -> None:
    if not all(0 <= position < len(message.input_ids or ()) for position in positions):
        raise InvalidRequestError(f"{name}: a position is outside the prompt")


def check_message(message: Any) -> None:
    """Raise InvalidRequestError if the message cannot be encoded and decoded, with the codec that both processes
    use."""
    _check_encoding(message, frontend_api.pickles_messages())


def _check_encoding(message: Any, is_pickled: bool) -> None:
    try:
        if is_pickled:
            pickle.dumps(message, pickle.HIGHEST_PROTOCOL)
        else:
            io_struct.msgpack_decode(io_struct.msgpack_encode(message))
    except _ERRORS as error:
        raise InvalidRequestError(_cause(message, error)) from error


def printable(text: str) -> str:
    """``text`` with lone surrogates escaped, since a response cannot contain them."""
    return text.encode("utf-8", "backslashreplace").decode()


def _check_types(message: Any) -> None:
    """Like `check_message`, but as lax as a pickle. Fields that may then hold any object are left out."""
    bare = copy.copy(message)
    bare.time_stats = bare.mm_inputs = bare.positional_embed_overrides = None
    sampling = bare.sampling_params
    if sampling.custom_params is not None or sampling.logit_bias is not None:
        bare.sampling_params = sampling = copy.copy(sampling)
        nested = sampling.custom_params
        for _ in range(_RECURSION_HEADROOM):
            nested = [nested]
        _check_encoding(nested, is_pickled=True)
        sampling.custom_params = None
        if isinstance(sampling.logit_bias, dict):
            sampling.logit_bias = {str(token): bias for token, bias in sampling.logit_bias.items()}
    try:
        declared = _lax_decoders[type(message)].decode(_encoder.encode(bare))
    except _ERRORS as error:
        raise InvalidRequestError(_cause(message, error)) from error
    _take_types(message, declared)
    _take_types(message.sampling_params, declared.sampling_params)


def _take_types(given: Any, declared: Any) -> None:
    """Convert numbers and booleans to the types that SGLang declares, because tokenizers reject 0 for False."""
    names, values = _NUMBERS[type(given)]
    mine, right = values(given), values(declared)
    if [*map(type, mine)] != [*map(type, right)]:
        for name, value in zip(names, right, strict=True):
            setattr(given, name, value)


def _numbers(kind: type) -> tuple[tuple[str, ...], Callable[[Any], tuple[Any, ...]]]:
    """The names of a struct's fields that hold numbers, booleans or None, and a function that reads all of them."""
    scalars = {bool, int, float, type(None)}
    names = tuple(
        field.name for field in msgspec.structs.fields(kind) if {*(get_args(field.type) or (field.type,))} <= scalars
    )
    return names, attrgetter(*names)


_NUMBERS = {kind: _numbers(kind) for kind in (TokenizedGenerateReqInput, TokenizedEmbeddingReqInput, SamplingParams)}


def _cause(message: Any, error: Exception) -> str:
    if isinstance(error, msgspec.ValidationError):
        text, _, path = str(error).rpartition(" - at `$")
        return f"{_field(type(message), path)}: {text or error}"[:_CAUSE_LENGTH]
    if isinstance(error, UnicodeEncodeError):
        return "it contains text that is not valid Unicode (a lone surrogate)"
    if isinstance(error, OverflowError):
        return "it contains a number that is out of range"
    if isinstance(error, RecursionError):
        return "it is nested too deeply"
    return printable(str(error))[:_CAUSE_LENGTH]


def _field(kind: Any, path: str) -> str:
    """The name of the field at ``path`` (``[8][0]...``).

    Errors have indices, because SGLang sends structs as arrays.
    """
    names = []
    # The first element of a tagged struct is its tag.
    skip = 1
    for index in re.findall(r"^\[(\d+)]|(?<=])\[(\d+)]", path):
        place = int(index[0] or index[1]) - skip
        fields = msgspec.structs.fields(kind)
        if not 0 <= place < len(fields):
            break
        names.append(fields[place].encode_name)
        kind, skip = fields[place].type, 0
        if not (isinstance(kind, type) and issubclass(kind, msgspec.Struct)):
            break
    return ".".join(names) or "message"
