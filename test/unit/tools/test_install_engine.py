"""Which packages the installer selects, and how it interprets pip's log."""

from __future__ import annotations

import subprocess
import sys
import sysconfig
import tomllib
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from sglang_kevlar.config import gpu_driver
from sglang_kevlar.config.plan import EXIT_CONFIG
from sglang_kevlar.install_engine import host, pins, torchvision_hook
from sglang_kevlar.install_engine.pip_install import PipError, activity, pip_install
from sglang_kevlar.install_engine.pip_install import cause as cause_of
from sglang_kevlar.runtime import engine_required
from sglang_kevlar.upstream.releases import DEFAULT, SUPPORTED

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).parent.with_name("programs")
REPOSITORY = Path(__file__).parents[3]
#: packages whose CUDA pins differ: SGLang pins another version, or they belong to another PyTorch build
DIFFERENT = {"compressed-tensors", "numpy", "openai", "sentencepiece", "soundfile", "torch", "torchvision", "triton"}
DIFFERENT |= {"torchaudio"}


def test_pins_exist_for_exactly_the_supported_versions() -> None:
    assert sorted(pins.versions()) == sorted(SUPPORTED)
    assert pins.default_version() == DEFAULT


def test_the_cuda_extra_allows_supported_and_newer_sglang_releases() -> None:
    extras = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())["project"]["optional-dependencies"]
    sglang, *others = extras["cuda"]
    assert others == pins.cuda_wanted(pins.default_version())[1:]
    releases = ["0.5.23", *SUPPORTED, "9.0.0"]
    assert list(Requirement(sglang).specifier.filter(releases)) == [*SUPPORTED, "9.0.0"]


@pytest.mark.parametrize("version", pins.versions()[1:])
def test_another_version_differs_in_its_own_pins_only(version: str) -> None:
    usual, other = pins.cpu_pins(pins.default_version()), pins.cpu_pins(version)
    assert f"sglang=={pins.default_version()}" in usual.alone and f"sglang=={version}" in other.alone
    assert [pin.partition("==")[0] for pin in usual.alone] == [pin.partition("==")[0] for pin in other.alone]
    assert set(usual.with_dependencies) & set(other.with_dependencies)
    changed = {*other.with_dependencies, *other.alone} - {*usual.with_dependencies, *usual.alone}
    written = (Path(pins.__file__).parent / f"requirements-cpu-{version}.txt").read_text()
    assert changed == {line for line in written.splitlines() if not line.startswith(("#", "-"))}


LOG = """\
Collecting torch==2.13.0
  Downloading https://index.example/files/torch-2.13.0-cp311-cp311-linux_x86_64.whl (191.8 MB)
"""


def test_pip_progress_is_summarized_from_its_log() -> None:
    assert activity("") == "pip starts"
    assert activity(LOG) == "Downloading torch-2.13.0-cp311-cp311-linux_x86_64.whl (191.8 MB)"
    assert activity(LOG + "Installing collected packages: a, b, c\n") == "Installing 3 packages"


@pytest.mark.parametrize(
    ("line", "cause"),
    [
        ("ERROR: Could not install packages due to an OSError: [Errno 28] No space left on device", "disk is full"),
        (
            "WARNING: Retrying after connection broken by 'NewConnectionError('... [Errno 111] Connection refused')'",
            "PIP_",
        ),
        ("ERROR: No matching distribution found for torch==2.13.0", "the package index has no torch==2.13.0"),
        ("Killed", "does not say"),
    ],
)
def test_the_cause_of_a_failure_is_one_sentence(line: str, cause: str) -> None:
    found = cause_of(f"{LOG}{line}\n")
    assert cause in found and "\n" not in found


def test_a_failure_shows_the_end_of_pips_log(monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture) -> None:
    monkeypatch.setenv("PIP_NO_INDEX", "1")  # pip's settings apply
    with pytest.raises(PipError) as failure:
        pip_install("a package", ["sglang-kevlar-has-no-such-package==1"])
    text = str(failure.value)
    assert "a package could not be installed: the package index has no sglang-kevlar-has-no-such-" in text
    log = Path(text.splitlines()[-1].removeprefix("All of pip's log: "))
    assert "ERROR: Could not find a version" in log.read_text()
    log.unlink()
    assert capfd.readouterr().err == "    a package\n"


def test_an_already_installed_package_prints_only_start_and_end_lines(capfd: pytest.CaptureFixture) -> None:
    pip_install("msgspec", ["--no-index", "msgspec"])
    first, last = capfd.readouterr().err.splitlines()
    assert first == "    msgspec" and last.startswith("    msgspec: installed in ")


def test_install_outside_a_virtual_environment_is_refused_with_advice(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setattr(sys, "base_prefix", str(tmp_path))
    monkeypatch.setattr(sysconfig, "get_path", lambda _name: str(tmp_path))  # newer Pythons derive it from the prefix
    with pytest.raises(host.CannotInstallError, match="python3 -m venv"):
        host.check("cpu", system=False)
    host.check("cpu", system=True)
    (tmp_path / "conda-meta").mkdir()
    host.check("cpu", system=False)


def test_the_pth_hook_does_nothing_if_the_package_is_uninstalled(tmp_path: Path) -> None:
    (tmp_path / "hook.pth").write_text(torchvision_hook.LINE)
    for options, hooked in ((["-I", "-S"], False), ([], True)):
        command = [sys.executable, *options, PROGRAMS / "print_import_hooks.py", tmp_path]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=True)
        assert done.stderr == "" and ("torchvision_shim" in done.stdout) is hooked


def test_a_missing_engine_uses_the_exit_status_of_a_configuration_error() -> None:
    assert engine_required.EXIT_CONFIG == EXIT_CONFIG


def test_an_environment_keeps_its_device(monkeypatch: pytest.MonkeyPatch) -> None:
    installed: set[str] = set()
    monkeypatch.setattr(host.importlib.util, "find_spec", lambda name: name if name in installed else None)
    monkeypatch.setattr(gpu_driver, "lists_gpu", lambda: True)
    assert (host.device(), host.device("cpu")) == ("cuda", "cpu")
    monkeypatch.setattr(gpu_driver, "lists_gpu", lambda: False)  # or nvidia-smi has failed this time
    assert (host.device(), host.device("cuda")) == ("cpu", "cuda")
    installed |= {"sglang", "sgl_kernel"}
    assert (host.device(), host.device("cpu")) == ("cuda", "cuda")
    with pytest.raises(host.CannotInstallError, match="has SGLang for a GPU"):
        host.check("cpu", system=True)
    installed.remove("sgl_kernel")
    monkeypatch.setattr(gpu_driver, "lists_gpu", lambda: True)
    assert host.device() == "cpu"


def test_a_missing_compiler_is_named_before_anything_is_loaded(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(gpu_driver, "lists_gpu", lambda: False)
    monkeypatch.setattr(host.shutil, "which", lambda name: None if name == "g++" else name)
    with pytest.raises(host.CannotInstallError, match=r"g\+\+.* missing\n.*apt-get install"):
        host.check_for_cuda("13.0")


@pytest.mark.parametrize("version", pins.versions())
def test_packages_for_cuda_are_pinned_like_those_for_a_cpu(version: str) -> None:
    def by_name(requirements: list[str]) -> dict[str, str]:
        return {pin.partition("==")[0]: pin.partition("==")[2].partition(",")[0] for pin in requirements}

    usual, cuda = pins.cpu_pins(version), by_name(pins.cuda_pins(version))
    cpu = by_name([*usual.with_dependencies, *usual.alone])
    assert cpu.keys() <= cuda.keys()
    assert {name for name in cpu if cpu[name] != cuda[name]} <= DIFFERENT
    assert cuda["sglang"] == version and f"sglang=={version}" in pins.cuda_wanted(version)
    # All CUDA packages must be of one release, or the compiler rejects the headers.
    release = pins.cuda_release(version)
    for package in ("cuda-nvcc", "cuda-crt", "nvvm", "cuda-cccl", "cuda-runtime", "cuda-nvrtc"):
        assert cuda[f"nvidia-{package}"].startswith(f"{release}."), package


def test_a_cpu_build_of_pytorch_does_not_satisfy_the_cuda_pin() -> None:
    (torch,) = (Requirement(pin) for pin in pins.cuda_pins(DEFAULT) if pin.startswith("torch=="))
    (pinned,) = (each.version for each in torch.specifier if each.operator == "==")
    assert torch.specifier.contains(pinned) and not torch.specifier.contains(f"{pinned}+cpu")
