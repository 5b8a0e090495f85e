"""Finds out whether SGLang can be installed with this Python on this machine, and for which device."""

from __future__ import annotations

import importlib.util
import shutil
import sys
import sysconfig
from pathlib import Path

from sglang_kevlar.config import gpu_driver
from sglang_kevlar.config.installation import EXIT_CONFIG, INSTALL_COMMAND, installed_device

#: gigabytes of disk that an installation takes
_DISK_GB = {"cpu": 5, "cuda": 20}


class CannotInstallError(Exception):
    """SGLang cannot be installed here. The message says why and what to do."""

    #: the exit status of the command
    status = 1


class WrongDriver(CannotInstallError):
    """The driver is too old for SGLang's packages."""

    status = EXIT_CONFIG


def device(new: str | None = None) -> str:
    """The device of the installed SGLang. Without one: ``new`` if given, else ``cuda`` if there is an NVIDIA GPU."""
    return installed_device() or new or ("cuda" if gpu_driver.lists_gpu() else "cpu")


def check(device: str, *, system: bool) -> None:
    """Raises CannotInstallError. ``system``: Python need not be in a virtual environment."""
    if sys.platform != "linux":
        raise CannotInstallError(f"SGLang-Kevlar runs on Linux, and this is {sys.platform}")
    if not (3, 11) <= sys.version_info[:2] <= (3, 13):
        version = ".".join(map(str, sys.version_info[:2]))
        raise CannotInstallError(
            f"SGLang needs Python 3.11, 3.12 or 3.13, and {sys.executable} is {version}\n"
            "Make an environment with one of those, and install SGLang-Kevlar there:  python3.13 -m venv kevlar"
        )
    if not system and not _in_environment():
        raise CannotInstallError(
            f"{sys.executable} is in no virtual environment\n"
            "Make one, and install SGLang-Kevlar there:  python3 -m venv kevlar && . kevlar/bin/activate\n"
            f"Or install into this Python all the same, as in a container:  {INSTALL_COMMAND} --system"
        )
    if device == "cpu" and installed_device() == "cuda":
        raise CannotInstallError(
            f"{sys.prefix} has SGLang for a GPU, and its packages do not work with PyTorch for CPUs\n"
            "It serves on the CPU with --device cpu. For an environment without CUDA make another one."
        )
    if importlib.util.find_spec("pip") is None:
        raise CannotInstallError(f"{sys.executable} has no pip\nInstall it:  {sys.executable} -m ensurepip")
    packages = sysconfig.get_path("purelib")
    free = shutil.disk_usage(packages).free / 1e9
    if importlib.util.find_spec("torch") is None and free < _DISK_GB[device]:
        raise CannotInstallError(f"{_DISK_GB[device]} GB of disk are needed in {packages}, and {free:.1f} GB are free")


def _in_environment() -> bool:
    return sys.prefix != sys.base_prefix or Path(sys.prefix, "conda-meta").is_dir()


def check_for_cuda(release: str) -> None:
    """Check the driver and the compilers for a CUDA ``release`` such as ``13.0``. Raises CannotInstallError.

    A machine without a GPU may install for other machines.
    """
    if gpu_driver.lists_gpu() and (problem := gpu_driver.too_old_for(release)):
        raise WrongDriver(f"SGLang would find no GPU: {problem}\nWith --device cpu it serves on the CPU all the same.")
    # SGLang compiles kernels when they are first used, and Triton their launchers.
    missing = [name for name in ("gcc", "g++") if shutil.which(name) is None]
    if not Path(sysconfig.get_path("include"), "Python.h").exists():
        missing.append("Python.h")
    if missing:
        raise CannotInstallError(
            f"SGLang compiles its kernels for a GPU, and {', '.join(missing)} are missing\n"
            "Debian and Ubuntu have them:  apt-get install g++ python3-dev"
        )


if __name__ == "__main__":  # for scripts/setup
    print(device(*sys.argv[1:]))
