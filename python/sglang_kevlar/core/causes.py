"""The causes of failures and suspicions, as typed values. Decisions use these values, and never the text beside them.

Text is read only here, when it comes in: the errors of PyTorch, CUDA and NCCL, and the reports of other hosts. Those
carry a symptom, and in older versions a diagnosis, as a fixed phrase in a text, so the phrases below are a wire format.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import Enum, auto
from traceback import walk_tb

from msgspec.structs import replace

from sglang_kevlar.core.evidence import Diagnosis, FailureFacts, Verdict


class Symptom(Enum):
    """A suspicion that calls for more than routing around the group. The value ends the suspicion's text."""

    HELD_UP = "is held up by a debugger or a CPU limiter"
    #: a remote group that exits when its requests have migrated
    EXITING = "is told to end"
    STALLED = "has stalled in a forward pass"
    #: while it schedules, detokenizes or idles. A frontend of an older version only routes around such a group.
    STALLED_OUTSIDE_PASS = "has stalled outside a forward pass"

    def of(self, subject: str) -> str:
        return f"{subject} {self.value}"


def decode_symptoms(suspicions: Iterable[str]) -> frozenset[Symptom]:
    """The symptoms in the suspicions that another host has reported."""
    return frozenset(symptom for text in suspicions for symptom in Symptom if text.endswith(symptom.value))


def encode_diagnosis(diagnosis: Diagnosis | None, cause: str) -> str:
    """The cause of an epoch's end, for operators and for frontends of older versions."""
    if diagnosis is None or decode_diagnosis(cause):
        return cause
    culprit = f"the feature {diagnosis.feature}" if diagnosis.verdict is Verdict.FEATURE else "a GPU"
    return f"{culprit} has failed: {cause}"


_DIAGNOSIS = re.compile(r"(?:node \d+[^:]*: )?(?:the feature ([a-z-]+)|a GPU) has failed: ")


def decode_diagnosis(cause: str) -> Diagnosis | None:
    if (found := _DIAGNOSIS.match(cause)) is None:
        return None
    return Diagnosis(Verdict.FEATURE, found[1]) if found[1] else Diagnosis(Verdict.DEVICE)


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
        diagnosis=Diagnosis(Verdict.DEVICE) if is_hardware else None,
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
        return replace(facts, diagnosis=Diagnosis(Verdict.DEVICE), has_lost_peer=False)
    return replace(facts, has_lost_peer=facts.has_lost_peer or kind_of_error(last_words) is ErrorKind.PEER_LOSS)
