"""Lets SGLang be imported without initializing CUDA, so that the process can still be forked.

A process that has initialized CUDA cannot be forked. Some modules query the GPU's type at import to choose their
kernels: `sgl_kernel/load_utils.py`, FlashInfer and some of SGLang's own. So a short-lived child process queries CUDA,
and `torch.cuda` in this process returns the child's results.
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
from unittest.mock import patch

import torch

#: how long the child has to reply. With many GPUs, the driver takes several seconds to start.
PROBE_TIMEOUT_S = 60.0
#: SGLang's `get_device_sm` asks NVML first, which would leave a thread in this process. If this function fails, it asks
#: `torch.cuda` instead.
_OF_NVML = "_get_nvml_device_index"


@contextmanager
def from_a_child() -> Iterator[None]:
    """Inside this context, `torch.cuda` describes the devices without using them.

    Enter it before anything uses the driver, and while the process has one thread. Nothing changes if there is no
    device, or if the child does not reply.
    """
    devices = _probe_in_child() if torch.version.cuda or torch.version.hip else []
    if not devices:
        yield
        return
    importing = True
    # FlashInfer imports the CuTe DSL, which would ask the driver itself. It too looks only at the first device.
    major, minor = devices[0]["major"], devices[0]["minor"]
    os.environ.setdefault("CUTE_DSL_ARCH", f"sm_{major}{minor}{'a' if major >= 9 else ''}")

    def stubbed(name: str, result: Callable[[Any], Any]) -> Callable[..., Any]:
        original = getattr(torch.cuda, name)

        # A module may have kept a reference to this function. After the imports, the function acts like the original.
        def function(device: Any = None) -> Any:
            if importing:
                return result(device)
            return original() if device is None else original(device)

        return function

    def properties(device: Any) -> dict[str, Any]:
        index = torch.device(device).index if isinstance(device, str | torch.device) else device
        return devices[index or 0]

    stubs: dict[str, Callable[[Any], Any]] = {
        "is_available": lambda _: True,
        "device_count": lambda _: len(devices),
        "current_device": lambda _: 0,
        "get_device_capability": lambda device: (properties(device)["major"], properties(device)["minor"]),
        "get_device_name": lambda device: properties(device)["name"],
        "get_device_properties": lambda device: SimpleNamespace(**properties(device)),
    }
    functions: dict[str, Any] = {name: stubbed(name, result) for name, result in stubs.items()}
    try:
        with patch.multiple(torch.cuda, **functions), patch.object(torch.cuda, _OF_NVML, _refuse_nvml):
            yield
    finally:
        importing = False


def _refuse_nvml(_: object) -> int:
    raise RuntimeError("NVML is not asked while SGLang is imported")


def _probe_in_child() -> list[dict[str, Any]]:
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
    output = b""
    with os.fdopen(reader, "rb") as result:
        if select.select([result], [], [], PROBE_TIMEOUT_S)[0]:
            output = result.read()
        else:
            os.kill(child, signal.SIGKILL)
    os.waitpid(child, 0)
    return json.loads(output) if output else []


def _plain(properties: Any) -> dict[str, Any]:
    found = {name: getattr(properties, name) for name in dir(properties) if not name.startswith("_")}
    return {name: value for name, value in found.items() if isinstance(value, int | float | str)}
