"""The real `Driver` and the verdicts of a test, against mocks of torch's CUDA module and of NVML with their errors."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from sglang_kevlar.config.plan import DeviceArgs
from sglang_kevlar.core.layout import Layout
from sglang_kevlar.devices.device_check import examine
from sglang_kevlar.devices.driver import DeviceMissingError, Driver

BUSY = "CUDA error: CUDA-capable device(s) is/are busy or unavailable"
NOT_SUPPORTED, NO_PERMISSION, NOT_FOUND, GPU_IS_LOST, RESET_REQUIRED, UNKNOWN = 3, 4, 6, 15, 16, 999
GIB = 1 << 30


@dataclass
class Gpu:
    uuid: str
    is_in_cuda: bool = True
    #: of NVML: when the GPU is opened, and in the field of the recovery action
    open_error: int = 0
    field_error: int = 0
    recovery_action: int = 0
    processes: int = 0
    used_bytes: int = GIB // 2


class NVMLError(Exception):
    def __init__(self, value: int) -> None:
        self.value = value


class Host:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.gpus = [Gpu(f"{index}abc") for index in range(4)]
        cuda = SimpleNamespace(device_count=lambda: len(self.gpus), get_device_properties=self._properties)
        self.nvml = SimpleNamespace(
            NVMLError=NVMLError,
            nvmlInit=lambda: None,
            nvmlShutdown=lambda: None,
            nvmlDeviceGetCount=lambda: len(self.gpus),
            nvmlDeviceGetHandleByIndex=self._open,
            nvmlDeviceGetHandleByUUID=self._open_by_uuid,
            nvmlDeviceGetCudaComputeCapability=lambda gpu: (9, 0),
            nvmlDeviceGetFieldValues=lambda gpu, fields: [self._field(gpu, each) for each in fields],
            nvmlDeviceGetComputeRunningProcesses=lambda gpu: [object()] * gpu.processes,
            nvmlDeviceGetMemoryInfo=lambda gpu: SimpleNamespace(total=80 * GIB, used=gpu.used_bytes),
        )
        monkeypatch.setitem(sys.modules, "pynvml", self.nvml)
        monkeypatch.setattr(Driver, "_module", lambda _: cuda)
        devices = {"kind": "cuda", "indices": [], "layout": Layout(1, 1), "argv": []}
        self.driver = Driver(DeviceArgs(**devices, uuids=Driver(DeviceArgs(**devices)).identify(range(5))))

    def fail_products(self, error: str) -> None:
        def multiply(ordinal: int) -> bool:
            raise RuntimeError(error)

        self.driver.multiplies_correctly = multiply

    def _properties(self, ordinal: int) -> SimpleNamespace:
        listed = [gpu for gpu in self.gpus if gpu.is_in_cuda]
        assert ordinal < len(listed), "Invalid device id"
        return SimpleNamespace(uuid=listed[ordinal].uuid, total_memory=80 * GIB)

    def _open(self, index: int) -> Gpu:
        if error := self.gpus[index].open_error:
            raise NVMLError(error)
        return self.gpus[index]

    def _open_by_uuid(self, uuid: str) -> Gpu:
        for index in range(len(self.gpus)):
            if f"GPU-{self._open(index).uuid}" == uuid:
                return self.gpus[index]
        raise NVMLError(NOT_FOUND)

    def _field(self, gpu: Gpu, field: int) -> SimpleNamespace:
        error = gpu.field_error if field == 230 else NOT_SUPPORTED
        return SimpleNamespace(nvmlReturn=error, value=SimpleNamespace(uiVal=1 if error else gpu.recovery_action))


@pytest.fixture
def host(monkeypatch) -> Host:
    return Host(monkeypatch)


def test_a_rank_finds_its_gpu_after_the_ordinals_have_shifted_and_never_takes_another(host):
    host.gpus[1].is_in_cuda = False
    assert [host.driver.bind_rank(index, 1) for index in (0, 2, 3)] == [0, 1, 2]
    with pytest.raises(DeviceMissingError, match=r"no longer lists GPU 1 \(GPU-1abc\)"):
        host.driver.bind_rank(1, 1)
    assert examine(host.driver, 1).is_confirmed


@pytest.mark.parametrize(
    ("state", "verdict", "is_confirmed", "reason"),
    [
        ({"recovery_action": 1}, "failed", True, "it needs a reset"),
        ({"recovery_action": 1, "processes": 1}, "failed", True, "it needs a reset"),
        ({"recovery_action": 2}, "failed", True, "its host needs a reboot"),
        ({"open_error": RESET_REQUIRED}, "failed", True, "it needs a reset"),
        ({"field_error": GPU_IS_LOST}, "failed", True, "off the bus"),
        ({}, "failed", False, "no process uses it"),
        ({"field_error": NOT_SUPPORTED}, "failed", False, "no process uses it"),
        ({"processes": 1}, "inconclusive", False, "busy"),
        ({"used_bytes": 70 * GIB}, "inconclusive", False, "busy"),
        ({"open_error": NO_PERMISSION}, "inconclusive", False, "busy"),
    ],
)
def test_busy_is_an_excuse_only_if_something_may_use_the_gpu(host, state, verdict, is_confirmed, reason):
    host.fail_products(BUSY)
    vars(host.gpus[2]).update(state)
    result = examine(host.driver, 2)
    assert (result.verdict, result.is_confirmed) == (verdict, is_confirmed) and reason in result.reason


def test_without_nvml_a_busy_gpu_is_excused_and_the_bus_is_fine(host, monkeypatch):
    host.fail_products(BUSY)
    monkeypatch.setitem(sys.modules, "pynvml", None)
    assert [examine(host.driver, index).verdict for index in (0, None)] == ["inconclusive", "passed"]


def test_a_lost_neighbour_is_not_held_against_a_busy_gpu(host):
    host.fail_products(BUSY)
    host.gpus[0].open_error = UNKNOWN
    assert examine(host.driver, 2).verdict == "inconclusive"


def test_a_gpu_that_computes_passes_although_nvml_recommends_a_reset(host):
    host.driver.multiplies_correctly = lambda ordinal: True
    host.gpus[0].recovery_action = 4
    assert examine(host.driver, 0).verdict == "passed"


@pytest.mark.parametrize(
    ("error", "is_lost"), [(0, False), (GPU_IS_LOST, True), (UNKNOWN, True), (NO_PERMISSION, False)]
)
def test_the_host_needs_a_reboot_if_nvml_counts_a_gpu_that_it_cannot_open(host, error, is_lost):
    host.gpus[3].open_error = error
    assert examine(host.driver, None).is_confirmed == is_lost


def test_the_product_of_a_test_is_exact():
    assert Driver(DeviceArgs(kind="cpu", indices=[], layout=Layout(1, 1), argv=[])).multiplies_correctly(0)
