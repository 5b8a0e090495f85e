"""Install conda-forge's build of a Python release into a folder, without conda and without root.

    python3 scripts/install_python.py VERSION FOLDER

The work is done by py-rattler, the conda project's library, which pip puts into a temporary folder. Nothing stays
outside FOLDER. pip's settings apply to py-rattler; HTTPS_PROXY and SSL_CERT_FILE apply to conda-forge.
"""

from __future__ import annotations

import argparse
import asyncio
import subprocess
import sys
import tempfile
import venv
from pathlib import Path

RATTLER = "py-rattler==0.30.2"
CHANNEL = "conda-forge"
REQUEST_TIMEOUT_S = 600


def provide_rattler(scratch: Path) -> None:
    """Make `rattler` importable. pip runs in an environment of its own, because this Python may have none."""
    venv.create(scratch / "venv", symlinks=True, with_pip=True)
    packages = scratch / "packages"
    pip = [scratch / "venv/bin/python", "-m", "pip", "install", "--quiet", "--disable-pip-version-check"]
    if subprocess.run([*pip, "--no-deps", "--only-binary=:all:", "--target", packages, RATTLER]).returncode:
        sys.exit(f"error: pip could not install {RATTLER}; see its message above. Is a package index reachable?")
    sys.path.insert(0, str(packages))


async def install(version: str, folder: Path, cache: Path) -> None:
    import rattler
    from rattler import exceptions, networking

    client = rattler.Client([networking.RetryMiddleware()], timeout=REQUEST_TIMEOUT_S)
    try:
        packages = await rattler.solve(
            [CHANNEL],
            [f"python {version}.* *_cp{version.replace('.', '')}"],  # not the free-threaded build, such as cp313t
            gateway=rattler.Gateway(cache, client=client),
            virtual_packages=rattler.VirtualPackage.detect(),
        )
        await rattler.install(packages, folder, cache_dir=cache, client=client, show_progress=False)
    except (exceptions.GatewayError, exceptions.SolverError, exceptions.InstallerError) as error:
        sys.exit(f"error: could not install Python {version} from {CHANNEL}: {error}")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("version", help="a release from 3.13 on, such as 3.15")
    parser.add_argument("folder", type=Path, help="gets bin/python3, and cannot be moved afterwards")
    args = parser.parse_args()
    with tempfile.TemporaryDirectory(prefix="sglang-kevlar-python-") as scratch:
        provide_rattler(Path(scratch))
        asyncio.run(install(args.version, args.folder.absolute(), Path(scratch, "cache")))


if __name__ == "__main__":
    main()
