"""`install` gives a CPU build of PyTorch a simulated device "cuda" (`device/device.cpp`).

PyTorch's Python code for CUDA needs functions and classes that a CPU build lacks. This module provides them.
"""

from __future__ import annotations

import ctypes
import sys
from types import SimpleNamespace
from typing import Any

import torch

from kevlar_testing.gpu_simulated import compiled

#: streams of one device, as in `device/streams.h`
_PER_DEVICE = 4096
_device: Any = None


def _told(result: int, *_: object) -> int:
    if result < 0:
        raise RuntimeError(f"an operation on the simulated GPU failed: {_device.what_failed().decode()}")
    return result


def _load() -> Any:
    library = ctypes.CDLL(str(compiled.library()))
    for name in ("what_failed", "unordered"):
        getattr(library, name).restype = ctypes.c_char_p
    for name in ("free_memory", "all_memory", "operations_checked"):
        getattr(library, name).restype = ctypes.c_uint64
    library.new_event.restype = ctypes.c_void_p
    for name in ("free_event", "wait_for_event", "event_is_over"):
        getattr(library, name).argtypes = [ctypes.c_void_p]
    for name in ("record_event", "order_behind"):
        getattr(library, name).argtypes = [ctypes.c_void_p, ctypes.c_int]
    for name in ("wait_for_event", "event_is_over", "wait_for_all", "stream_is_idle", "wait_for_device"):
        getattr(library, name).errcheck = _told
    return library


def unordered() -> str:
    """The data races so far: operations that touched the same memory without synchronization, each with the source
    lines that launched it. Empty if there were none."""
    return str(_device.unordered().decode())


def forget_unordered() -> None:
    _device.forget_unordered()


def operations_checked() -> int:
    return int(_device.operations_checked())


class Event:
    """`torch.cuda.Event`."""

    def __init__(self, *, blocking: bool = False, **_: Any) -> None:
        self._event = _device.new_event()
        self.blocking = blocking
        self.device: torch.device | None = None

    def __del__(self) -> None:
        _device.free_event(self._event)

    def record(self, stream: Any = None) -> None:
        number = _current(None) if stream is None else stream.stream_id
        self.device = torch.device("cuda", number // _PER_DEVICE)
        _device.record_event(self._event, number)

    def wait(self, stream: Any = None) -> None:
        _device.order_behind(self._event, _current(None) if stream is None else stream.stream_id)

    def query(self) -> bool:
        return bool(_device.event_is_over(self._event))

    def synchronize(self) -> None:
        _device.wait_for_event(self._event)


class Stream(torch.Stream):
    """`torch.cuda.Stream`."""

    def __new__(cls, device: Any = None, priority: int = 0, *, stream_id: int | None = None) -> Stream:
        number = _device.new_stream(_index(device)) if stream_id is None else stream_id
        return super().__new__(cls, stream_id=number, device_index=number // _PER_DEVICE, device_type=1)

    @property
    def cuda_stream(self) -> int:
        return self.stream_id

    def wait_event(self, event: Event) -> None:
        event.wait(self)

    def wait_stream(self, other: Stream) -> None:
        self.wait_event(other.record_event())

    def record_event(self, event: Event | None = None) -> Event:
        event = event or Event()
        event.record(self)
        return event

    def query(self) -> bool:
        return bool(_device.stream_is_idle(self.stream_id))

    def synchronize(self) -> None:
        _device.wait_for_all(self.stream_id)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, torch.Stream) and other.stream_id == self.stream_id

    def __hash__(self) -> int:
        return hash(self.stream_id)


class StreamContext:
    """`torch.cuda.StreamContext`."""

    def __init__(self, stream: Stream | None) -> None:
        self.stream = stream
        self._before: list[tuple[int, int]] = []

    def __enter__(self) -> None:
        if self.stream is not None:
            before = _device.get_stream(self.stream.device_index)
            self._before.append((_device.set_device(self.stream.device_index), before))
            _device.set_stream(self.stream.stream_id)

    def __exit__(self, *_: object) -> None:
        if self.stream is not None:
            device, stream = self._before.pop()
            _device.set_stream(stream)
            _device.set_device(device)


def _index(of: Any) -> int:
    index = of if of is None or isinstance(of, int) else torch.device(of).index
    return int(_device.get_device()) if index is None or index < 0 else index


def _current(of: Any) -> int:
    return int(_device.get_stream(_index(of)))


def _synchronize(device: Any = None) -> None:
    _device.wait_for_device(_index(device))


def _memory(device: Any = None) -> tuple[int, int]:
    return _device.free_memory(_index(device)), _device.all_memory()


def _taken(device: Any = None) -> int:
    free, total = _memory(device)
    return total - free


def _properties(device: Any = None) -> SimpleNamespace:
    return SimpleNamespace(name="simulated", major=9, minor=0, total_memory=_device.all_memory(), is_integrated=0)


def install() -> None:
    """Give this process two simulated devices."""
    global _device
    _device = _load()
    _device.install()
    torch._C._has_cuda = True
    of_c = {
        "_cuda_getDeviceCount": lambda: 2,
        "_cuda_init": lambda: None,
        "_cuda_sleep": lambda _: _device.sleep_on_device(),
        "_cuda_getCurrentRawStream": _device.get_stream,
        "_cuda_emptyCache": _synchronize,
        "_cuda_isCurrentStreamCapturing": lambda: False,
        "_cuda_setDevice": _device.set_device,
        "_cuda_getDevice": _device.get_device,
        "_cuda_synchronize": _synchronize,
    }
    of_cuda = {
        "Event": Event,
        "Stream": Stream,
        "ExternalStream": Stream,
        "StreamContext": StreamContext,
        "stream": StreamContext,
        "current_stream": lambda device=None: Stream(stream_id=_current(device)),
        "default_stream": lambda device=None: Stream(stream_id=_index(device) * _PER_DEVICE),
        "set_stream": lambda stream: _device.set_stream(stream.stream_id),
        "current_device": lambda: int(_device.get_device()),
        "set_device": lambda device: _device.set_device(_index(device)) and None,
        "synchronize": _synchronize,
        "device_count": lambda: 2,
        "is_available": lambda: True,
        "is_initialized": lambda: True,
        "get_device_properties": _properties,
        "get_device_name": lambda device=None: "simulated",
        "get_device_capability": lambda device=None: (9, 0),
        "mem_get_info": _memory,
        "memory_allocated": _taken,
        "max_memory_allocated": _taken,
        "memory_reserved": _taken,
        "reset_peak_memory_stats": lambda device=None: None,
        "empty_cache": _synchronize,  # memory is freed once the device has finished the work that uses it
        "ipc_collect": lambda: None,
        "manual_seed": lambda seed: None,
        "manual_seed_all": lambda seed: None,
        "_lazy_init": lambda: None,
        "_initialized": True,
        "_exchange_device": _device.set_device,
        "_maybe_exchange_device": lambda device: _device.set_device(device) if device >= 0 else -1,
    }
    for place, given in ((torch._C, of_c), (torch.cuda, of_cuda)):
        for name, value in given.items():
            setattr(place, name, value)
    for name in ("Event", "Stream", "ExternalStream"):
        setattr(sys.modules["torch.cuda.streams"], name, of_cuda[name])
