"""Lets SGLang be imported without initialising CUDA, so that the process can still be forked.

A process that has initialised CUDA cannot be forked. Some modules ask for the GPU's type when they are imported, to
choose their kernels: `sgl_kernel/load_utils.py`, FlashInfer and some of SGLang's own. So a short-lived child process
asks CUDA, and `torch.cuda` in this process answers with what the child has found.
"""

from __future__ import annotations

import json
import os
import select
import signal
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import SimpleNamespace
from typing import Any

import torch

#: seconds that the child has to answer. With many GPUs, the driver takes several seconds to start.
PATIENCE = 60.0
#: SGLang's `get_device_sm` asks NVML first, which would leave a thread in this process. If this function fails, it asks
#: `torch.cuda` instead.
_OF_NVML = "_get_nvml_device_index"


@contextmanager
def from_a_child() -> Iterator[None]:
    """Inside this context, `torch.cuda` describes the devices without using them.

    To be entered before anything uses the driver, and while the process has one thread. Nothing changes if there is no
    device, or if the child does not answer.
    """
    devices = _ask() if torch.version.cuda or torch.version.hip else []
    if not devices:
        yield
        return
    importing = True

    def answered(name: str, answer: Callable[[Any], Any]) -> Callable[..., Any]:
        former = getattr(torch.cuda, name)

        # A module may have kept a reference to this function. After the imports, the function acts like the original.
        def function(device: Any = None) -> Any:
            if importing:
                return answer(device)
            return former() if device is None else former(device)

        return function

    def told(device: Any) -> dict[str, Any]:
        index = torch.device(device).index if isinstance(device, str | torch.device) else device
        return devices[index or 0]

    answers: dict[str, Callable[[Any], Any]] = {
        "is_available": lambda _: True,
        "device_count": lambda _: len(devices),
        "current_device": lambda _: 0,
        "get_device_capability": lambda device: (told(device)["major"], told(device)["minor"]),
        "get_device_name": lambda device: told(device)["name"],
        "get_device_properties": lambda device: SimpleNamespace(**told(device)),
    }
    formers = {name: getattr(torch.cuda, name) for name in (*answers, _OF_NVML)}
    try:
        for name, answer in answers.items():
            setattr(torch.cuda, name, answered(name, answer))
        setattr(torch.cuda, _OF_NVML, _not_asked)
        yield
    finally:
        importing = False
        for name, former in formers.items():
            setattr(torch.cuda, name, former)


def _not_asked(_: object) -> int:
    raise RuntimeError("NVML is not asked while SGLang is imported")


def _ask() -> list[dict[str, Any]]:
    """The properties of each device, with the names that `torch.cuda.get_device_properties` has for them."""
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        try:
            devices = [torch.cuda.get_device_properties(each) for each in range(torch.cuda.device_count())]
            os.write(writer, json.dumps([_plain(each) for each in devices]).encode())
        except BaseException:
            traceback.print_exc()
        finally:
            os._exit(0)
    os.close(writer)
    said = b""
    with os.fdopen(reader, "rb") as answer:
        if select.select([answer], [], [], PATIENCE)[0]:
            said = answer.read()
        else:
            os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
    return json.loads(said) if said else []


def _plain(properties: Any) -> dict[str, Any]:
    found = {name: getattr(properties, name) for name in dir(properties) if not name.startswith("_")}
    return {name: value for name, value in found.items() if isinstance(value, int | float | str)}
