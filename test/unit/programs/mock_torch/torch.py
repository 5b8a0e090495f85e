"""Stands in for PyTorch on a host whose GPU 0 is free, GPU 1 holds a model, and GPU 2 needs a reset."""

from types import SimpleNamespace


def mem_get_info(device: int) -> tuple[int, int]:
    if device == 2:
        raise RuntimeError("CUDA error: CUDA-capable device(s) is/are busy or unavailable")
    return (79 if device == 0 else 9) << 30, 80 << 30


def get_device_module(_: str) -> SimpleNamespace:
    return SimpleNamespace(device_count=lambda: 3, mem_get_info=mem_get_info)
