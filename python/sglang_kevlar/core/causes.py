"""The causes of failures and suspicions, as typed values. Decisions use these values, and never the text beside them.

Text is read only here, when it comes in: the errors of PyTorch, CUDA and NCCL, and the reports of other hosts. Version
1 of the cluster's protocol carries a cause as a fixed phrase in its text, so the phrases below are a wire format.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from enum import Enum, auto

import msgspec

from sglang_kevlar.core.evidence import Verdict


class Symptom(Enum):
    """A suspicion that calls for more than routing around the group. The value ends the suspicion's text."""

    HELD_UP = "is held up by a debugger or a CPU limiter"
    #: a remote group that exits when its requests have migrated
    EXITING = "is told to end"
    STALLED = "has stalled in a forward pass"

    def of(self, subject: str) -> str:
        return f"{subject} {self.value}"


def decode_symptoms(suspicions: Iterable[str]) -> frozenset[Symptom]:
    """The symptoms in the suspicions that another host has reported."""
    return frozenset(symptom for text in suspicions for symptom in Symptom if text.endswith(symptom.value))


class Diagnosis(msgspec.Struct, frozen=True):
    """What a rank has found out about its own crash."""

    #: `Verdict.FEATURE` or `Verdict.DEVICE`
    verdict: Verdict
    feature: str = ""

    def encode(self, cause: str) -> str:
        """The cause of the epoch's end, for operators and for frontends on other hosts."""
        culprit = f"the feature {self.feature}" if self.verdict is Verdict.FEATURE else "a GPU"
        return cause if decode_diagnosis(cause) else f"{culprit} has failed: {cause}"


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


def quotes_device_error(cause: str) -> bool:
    """``cause``: of an epoch's end. It has a rank's last words, also if that rank could leave no `Diagnosis`."""
    return re.search(_DEVICE_ERROR, cause) is not None
