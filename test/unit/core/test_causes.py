"""Typed causes, and the texts from which they are read."""

from __future__ import annotations

import pytest

from sglang_kevlar.core.causes import ErrorKind, facts_of, kind_of_error

WATCHDOG = "[PG ID 2 PG GUID 3 Rank 1] Process group watchdog thread terminated with exception"


@pytest.mark.parametrize(
    ("error", "kind"),
    [
        ("AcceleratorError: CUDA error: uncorrectable ECC error encountered", ErrorKind.DEVICE),
        ("RuntimeError: CUDA error: uncorrectable NVLink error detected during the execution", ErrorKind.DEVICE),
        ("RuntimeError: Triton Error [CUDA]: uncorrectable ECC error encountered", ErrorKind.DEVICE),
        (f"DistBackendError: {WATCHDOG}: CUDA error: uncorrectable ECC error encountered", ErrorKind.DEVICE),
        ("RuntimeError: CUDA error: GPU has fallen off the bus", ErrorKind.DEVICE),
        ("OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB", ErrorKind.MEMORY),
        ("AcceleratorError: CUDA error: an illegal memory access was encountered", ErrorKind.MEMORY),
        ("RuntimeError: CUDA error: CUBLAS_STATUS_ALLOC_FAILED when calling cublasCreate(handle)", ErrorKind.MEMORY),
        ("RuntimeError: Connection closed by peer [127.0.0.1]:1234", ErrorKind.PEER_LOSS),
        ("ValueError: bad regex: CUDA error: uncorrectable ECC error encountered", ErrorKind.OTHER),
        ("IndexError: list index out of range", ErrorKind.OTHER),
    ],
)
def test_an_error_is_classified_by_its_message_but_not_by_a_text_that_it_quotes(error: str, kind: ErrorKind) -> None:
    assert kind_of_error(error) is kind


@pytest.mark.parametrize(("kind", "is_hardware"), [(RuntimeError, True), (ValueError, False)])
def test_a_kernel_that_quotes_a_hardware_error_blames_the_device(kind: type[Exception], is_hardware: bool) -> None:
    text = "BatchPrefillWithPagedKVCache failed with error uncorrectable ECC error encountered"
    assert facts_of(kind(text), f"{kind.__name__}: {text}").is_hardware == is_hardware
