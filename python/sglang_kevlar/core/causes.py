"""The causes of failures and suspicions, as typed values. Decisions use these values, and never the text beside them.

Text is read only here, when it comes in, and only that of others: the errors of PyTorch, CUDA and NCCL.
"""

from __future__ import annotations

import re
from enum import Enum, StrEnum, auto
from traceback import walk_tb
from typing import Annotated

import msgspec
from msgspec.structs import replace

from sglang_kevlar.core.evidence import BlameVerdict, Diagnosis, FailureFacts


class Symptom(StrEnum):
    """What calls for more than routing around a group."""

    HELD_UP = auto()
    #: a remote group that exits when its requests have migrated
    EXITING = auto()
    STALLED = auto()
    #: while it schedules or idles
    STALLED_OUTSIDE_PASS = auto()
    DETOKENIZER_STALLED = auto()

    def of(self, subject: str) -> Suspicion:
        return Suspicion(f"{subject} {_PHRASES[self]}", self)


_PHRASES = {
    Symptom.HELD_UP: "is held up by a debugger or a CPU limiter",
    Symptom.EXITING: "is told to end",
    Symptom.STALLED: "has stalled in a forward pass",
    Symptom.STALLED_OUTSIDE_PASS: "has stalled outside a forward pass",
    Symptom.DETOKENIZER_STALLED: "has stalled",
}
STALL_SYMPTOMS = frozenset({Symptom.STALLED, Symptom.STALLED_OUTSIDE_PASS, Symptom.DETOKENIZER_STALLED})


class Suspicion(msgspec.Struct, frozen=True):
    """Something that may be wrong with a group, and is not proven yet."""

    #: for operators
    text: Annotated[str, msgspec.Meta(max_length=4096)]
    #: None if it is enough to route new requests around the group
    symptom: Symptom | None = None


def with_culprit(diagnosis: Diagnosis | None, cause: str) -> str:
    """The cause of an epoch's end, for operators."""
    if diagnosis is None:
        return cause
    culprit = f"the feature {diagnosis.feature}" if diagnosis.verdict is BlameVerdict.FEATURE else "a GPU"
    return f"{culprit} has failed: {cause}"


class ErrorKind(Enum):
    """What an exception's message says about its cause."""

    #: a GPU or its links have failed
    DEVICE = auto()
    #: Memory has run out, or a kernel has accessed what it must not. Either surfaces in whichever code runs next.
    MEMORY = auto()
    #: another rank has gone
    PEER_LOSS = auto()
    #: nothing: its traceback has to tell
    OTHER = auto()


#: How the messages of the GPU's libraries begin. Other messages may quote a client's text.
_FROM_GPU = r"\A(?:\w+: )?(?:\[[^]]*\] )?(?:CUDA|HIP|NCCL|Triton Error|Process group watchdog)\b.*"
#: CUDA's texts for cudaErrorECCUncorrectable, cudaErrorNvlinkUncorrectable and cudaErrorContained, and the driver's
_DEVICE_ERROR = "(?:uncorrectable (?:ECC|NVLink) error|over nvlink or a hardware error|fallen off the bus|GPU is lost)"
_ERROR_KINDS = {
    ErrorKind.DEVICE: _FROM_GPU + _DEVICE_ERROR,
    ErrorKind.MEMORY: _FROM_GPU + r"(?:out of memory|illegal memory access|misaligned address|ALLOC_FAILED)",
    ErrorKind.PEER_LOSS: (
        r"by peer|Broken pipe|gloo/transport|ncclRemoteError|remote process exited|was aborted|Dist(Network|Store)Error"
    ),
}


def kind_of_error(error: str) -> ErrorKind:
    """``error``: its type and message in one line (`runtime.bootstrap.describe`)."""
    return next((kind for kind, pattern in _ERROR_KINDS.items() if re.search(pattern, error)), ErrorKind.OTHER)


def is_gpu_error(error: str) -> bool:
    """``error``: as for `kind_of_error`. Whether a library of the GPU has raised it."""
    return re.search(_FROM_GPU, error) is not None


def is_out_of_memory(error: str) -> bool:
    """``error``: as for `kind_of_error`. Unlike an illegal access, this leaves the device usable."""
    return re.search(_FROM_GPU + r"(?:out of memory|ALLOC_FAILED)", error) is not None


class InjectedError(Exception):
    """The scheduler's loop raises this on command (--allow-chaos)."""


class OutdatedLaunchError(Exception):
    """A rank cannot start because the model's files are no longer those of the launch. A new launch would help."""


def facts_of(error: BaseException, text: str) -> FailureFacts:
    """What a rank's exception says about the end of its epoch. ``text``: as for `kind_of_error`."""
    kind = kind_of_error(text)
    if kind is ErrorKind.PEER_LOSS:
        return FailureFacts(has_lost_peer=True)
    places = [f"{frame.f_globals.get('__name__')}:{line}" for frame, line in walk_tb(error.__traceback__)]
    # FlashInfer and other kernels quote CUDA's error in a text of their own.
    is_hardware = kind is ErrorKind.DEVICE or (isinstance(error, RuntimeError) and re.search(_DEVICE_ERROR, text))
    return FailureFacts(
        exception=type(error).__name__,
        place="" if is_gpu_error(text) or not places else places[-1],
        diagnosis=Diagnosis(BlameVerdict.DEVICE) if is_hardware else None,
        is_out_of_memory=is_out_of_memory(text),
        is_injected=isinstance(error, InjectedError),
        needs_new_launch=any(isinstance(each, OutdatedLaunchError) for each in with_causes(error)),
    )


def with_causes(error: BaseException) -> list[BaseException]:
    """SGLang and Transformers wrap the errors of a start in their own."""
    chain = [error]
    while (cause := chain[-1].__cause__ or chain[-1].__context__) is not None and cause not in chain:
        chain.append(cause)
    return chain


def with_last_words(facts: FailureFacts, last_words: str, has_served: bool) -> FailureFacts:
    """Add what a library has logged. That is all there is if it has aborted the process, or has failed at the start."""
    may_quote_client = has_served and bool(facts.exception)
    if may_quote_client:
        return facts
    if re.search(_DEVICE_ERROR, last_words):
        return replace(facts, diagnosis=Diagnosis(BlameVerdict.DEVICE), has_lost_peer=False)
    return replace(facts, has_lost_peer=facts.has_lost_peer or kind_of_error(last_words) is ErrorKind.PEER_LOSS)
