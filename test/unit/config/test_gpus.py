"""What a server reports when PyTorch finds no GPU, with a fake driver."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable
from pathlib import Path

import pytest
import torch

from kevlar_testing.fakes.fake_gpu import install_fake_gpu
from sglang_kevlar.config import checks, gpu_driver, installation
from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.install_engine import host
from sglang_kevlar.runtime.launcher import engine_environment


@pytest.fixture
def machine(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Callable[[int], None]:
    """Adds a fake GPU whose driver supports CUDA up to the given version. With 0, the driver library is missing."""
    load = gpu_driver.ctypes.CDLL

    def put(version: int) -> None:
        install_fake_gpu(tmp_path, version)
        monkeypatch.setenv("PATH", f"{tmp_path}{os.pathsep}{os.environ['PATH']}")
        monkeypatch.setattr(gpu_driver.ctypes, "CDLL", lambda name: load(str(tmp_path / name)))

    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)
    monkeypatch.setattr(torch.version, "cuda", "13.0")
    monkeypatch.setattr(installation, "installed_device", lambda: "cuda")
    return put


@pytest.mark.skipif(shutil.which("gcc") is None, reason="no gcc")
def test_a_driver_that_is_too_old_is_named_with_both_versions(machine: Callable[[int], None]) -> None:
    machine(12040)
    with pytest.raises(LaunchRefusedError) as refusal:
        checks.why_no_gpu(None)
    message = str(refusal.value)
    assert "driver 550.54.15 runs CUDA up to 12.4, and CUDA 13.0 is needed" in message and "--device cpu" in message
    assert checks.why_no_gpu("cpu") == ""
    with pytest.raises(host.WrongDriver, match=r"up to 12\.4, and CUDA 13\.0") as wrong:
        host.check_for_cuda("13.0")
    assert wrong.value.status == installation.EXIT_CONFIG


@pytest.mark.skipif(shutil.which("gcc") is None, reason="no gcc")
def test_a_driver_that_is_new_enough_is_not_blamed(
    machine: Callable[[int], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    machine(13000)
    assert gpu_driver.too_old_for("13.2") is None and gpu_driver.too_old_for("12.9") is None
    monkeypatch.setattr(torch.cuda, "init", lambda: (_ for _ in ()).throw(RuntimeError("error 802: not yet")))
    with pytest.raises(LaunchRefusedError, match="finds none: error 802: not yet"):
        checks.why_no_gpu(None)


def test_a_missing_driver_library_in_a_container_is_reported(machine: Callable[[int], None]) -> None:
    machine(0)
    with pytest.raises(LaunchRefusedError, match=r"cannot load libcuda\.so\.1 of the driver 550"):
        checks.why_no_gpu("cuda")


def test_cpu_fallback_is_reported_with_the_reason(
    machine: Callable[[int], None], monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    assert checks.why_no_gpu(None) == "no GPU was found"
    assert "SGLang is installed for a GPU, and none was found" in caplog.text
    machine(0)
    monkeypatch.setattr(installation, "installed_device", lambda: "cpu")
    assert "SGLang is installed for CPUs" in checks.why_no_gpu(None)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    assert "CUDA_VISIBLE_DEVICES" in checks.why_no_gpu(None)
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    assert checks.why_no_gpu(None) == ""


@pytest.mark.parametrize(("device", "joins"), [("cuda", False), ("cuda:0", True), (None, True)])
def test_a_replica_that_was_meant_for_a_gpu_does_not_fall_back_to_the_cpu(
    machine: Callable[[int], None], monkeypatch: pytest.MonkeyPatch, tmp_path: Path, device: str | None, joins: bool
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(LaunchRefusedError, match=r"no GPU: NVIDIA's driver is not visible.*runtimeClassName: nvidia"):
        checks.why_no_gpu(device, joins)
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho No devices were found; exit 6\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    with pytest.raises(LaunchRefusedError, match="no GPU: nvidia-smi lists none"):
        checks.why_no_gpu(device, joins)
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    with pytest.raises(LaunchRefusedError, match="no GPU: CUDA_VISIBLE_DEVICES hides all GPUs"):
        checks.why_no_gpu(device, joins)
    assert checks.why_no_gpu("cpu", joins) == ""
    monkeypatch.setattr(installation, "installed_device", lambda: "cpu")
    assert checks.why_no_gpu(None, joins) == "CUDA_VISIBLE_DEVICES hides all GPUs"


def test_gpus_are_hidden_from_a_cpu_server(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "environ", {"CUDA_VISIBLE_DEVICES": "3"})
    for argv in ([], ["--device"], ["--device", "cpu", "--device=cuda"], ["--model-path", "cpu"]):
        engine_environment.prepare(argv)
        assert os.environ["CUDA_VISIBLE_DEVICES"] == "3"
    engine_environment.prepare(["--device", "cuda", "--device", "cpu", "--port", "1"])
    assert os.environ["CUDA_VISIBLE_DEVICES"] == ""
