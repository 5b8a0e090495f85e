"""``sglang-kevlar install-engine``: install the SGLang that SGLang-Kevlar was made for, for this machine."""

from __future__ import annotations

import argparse
import sys
import tempfile
from collections.abc import Sequence

from sglang_kevlar.install_engine import host, kernel_check, pins, torchvision_hook
from sglang_kevlar.install_engine.pip_install import PipError, pip_install


def _supported(version: str) -> str:
    if version not in pins.versions():
        raise argparse.ArgumentTypeError(f"SGLang {version} is not supported; use {' or '.join(pins.versions())}")
    return version


def _parse(argv: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="sglang-kevlar install-engine",
        description="Install SGLang into the environment of this Python. pip's own settings apply "
        "(pip.conf, PIP_INDEX_URL, proxies).",
    )
    parser.add_argument(
        "--device",
        choices=["auto", "cpu", "cuda"],
        default="auto",
        help="cuda: SGLang with all its dependencies and a compiler for its kernels, about 15 GB. cpu: SGLang and what "
        "it imports, without CUDA packages, 2.5 GB. Default: the device of the installed SGLang, or else cuda if "
        "nvidia-smi lists a GPU and cpu if not.",
    )
    parser.add_argument(
        "--sglang",
        type=_supported,
        choices=pins.versions(),
        metavar="VERSION",
        help="The SGLang release to install: %(choices)s. An installed release is replaced only if you give this "
        f"flag. Default: the installed release, or else {pins.default_version()}.",
    )
    parser.add_argument(
        "--system",
        action="store_true",
        help="Allow installing outside a virtual environment, as in a container.",
    )
    return parser.parse_args(argv)


def _install(device: str, version: str) -> None:
    if device == "cuda":
        with tempfile.NamedTemporaryFile("w", prefix="sglang-kevlar-pins-", suffix=".txt") as constraints:
            constraints.write("\n".join(pins.cuda_pins(version)))
            constraints.flush()
            wanted = ["--constraint", constraints.name, *pins.cuda_wanted(version)]
            pip_install(f"SGLang {version} with PyTorch and its CUDA packages", wanted)
        kernel_check.run()
        return
    cpu = pins.cpu_pins(version)
    pip_install("PyTorch and what SGLang imports", cpu.with_dependencies)
    pip_install(f"SGLang {version}", ["--no-deps", *cpu.alone])
    torchvision_hook.write()


def main(argv: Sequence[str]) -> int:
    args = _parse(argv)
    if args.sglang is None:
        installed = pins.installed_version()
        if installed is not None and installed not in pins.versions():
            supported = ", ".join(pins.versions())
            print(
                f"==> SGLang {installed} stays as it is. --sglang replaces it by one of {supported}.", file=sys.stderr
            )
            return 0
        args.sglang = installed or pins.default_version()
    device = host.device() if args.device == "auto" else args.device
    try:
        host.check(device, system=args.system)
        if device == "cuda":
            host.check_for_cuda(pins.cuda_release(args.sglang))
        size = "15 GB" if device == "cuda" else "2.5 GB"
        print(f"==> SGLang {args.sglang} for {device}, about {size}, into {sys.prefix}", file=sys.stderr, flush=True)
        _install(device, args.sglang)
    except host.CannotInstallError as problem:
        print(f"error: {problem}".replace("\n", "\n       "), file=sys.stderr)
        return problem.status
    except PipError as failure:
        print(f"\n{failure}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        print("\nstopped; run the same command again to resume", file=sys.stderr)
        return 130
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
