"""The SGLang versions that can be installed, and the pinned packages of each."""

from __future__ import annotations

from dataclasses import dataclass
from importlib import metadata
from pathlib import Path

_FOLDER = Path(__file__).parent
_WITH_DEPENDENCIES = "requirements-cpu.txt"
_ALONE = "requirements-cpu-nodeps.txt"
_CUDA = "requirements-cuda.txt"


@dataclass(frozen=True)
class CpuPins:
    """Requirements in the form that ``pip install`` takes."""

    with_dependencies: list[str]
    #: to be installed with ``--no-deps``: their declared dependencies name CUDA packages
    alone: list[str]


def default_version() -> str:
    return next(pin.partition("==")[2] for pin in _read(_ALONE) if _name(pin) == "sglang")


def versions() -> list[str]:
    """The supported SGLang releases, with the default first."""
    others = [path.stem.removeprefix("requirements-cpu-") for path in _FOLDER.glob("requirements-cpu-[0-9]*.txt")]
    return [default_version(), *sorted(others)]


def installed_version() -> str | None:
    """The SGLang release in this environment, supported or not; None if there is none."""
    try:
        return metadata.version("sglang")
    except metadata.PackageNotFoundError:
        return None


def cpu_pins(version: str) -> CpuPins:
    """``version`` is one of `versions`."""
    alone = {_name(pin) for pin in _read(_ALONE)}
    pins = _pins("cpu", version, [*_read(_WITH_DEPENDENCIES), *_read(_ALONE)])
    return CpuPins([pin for pin in pins if _name(pin) not in alone], [pin for pin in pins if _name(pin) in alone])


def cuda_wanted(version: str) -> list[str]:
    """What to install for a GPU. The toolkit compiles SGLang's kernels, and has the release of PyTorch's CUDA.

    FlashInfer's sampler includes cuRAND's headers, which PyTorch 2.15 no longer brings. matplotlib is for `verify`.
    """
    return [f"sglang=={version}", "cuda-toolkit[nvcc,cccl,curand]", "matplotlib"]


def cuda_pins(version: str) -> list[str]:
    """Constraints for the dependencies of `cuda_wanted`. Other machines may need some packages that are not listed."""
    return _pins("cuda", version, _read(_CUDA))


def cuda_release(version: str) -> str:
    """The CUDA release of PyTorch and its libraries, such as ``13.0``."""
    pin = next(pin for pin in cuda_pins(version) if _name(pin) == "cuda-toolkit")
    return ".".join(pin.partition("==")[2].split(".")[:2])


def _pins(device: str, version: str, default: list[str]) -> list[str]:
    """The file of another version has only what differs from the ``default`` pins, and "-NAME" for what it lacks."""
    differences = [] if version == default_version() else _read(f"requirements-{device}-{version}.txt")
    by_name = {_name(pin): pin for pin in [*default, *differences] if not pin.startswith("-")}
    return [pin for name, pin in by_name.items() if f"-{name}" not in differences]


def _read(file: str) -> list[str]:
    lines = (line.strip() for line in (_FOLDER / file).read_text(encoding="utf-8").splitlines())
    return [line for line in lines if line and not line.startswith("#")]


def _name(pin: str) -> str:
    return pin.partition("==")[0]
