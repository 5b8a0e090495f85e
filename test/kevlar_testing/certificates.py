"""A self-signed TLS certificate."""

from __future__ import annotations

from pathlib import Path


def certificate(directory: Path) -> tuple[str, str]:
    import subprocess

    paths = str(directory / "cert.pem"), str(directory / "key.pem")
    command = ["openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "2", "-subj", "/CN=localhost"]
    subprocess.run([*command, "-out", paths[0], "-keyout", paths[1]], check=True, capture_output=True)
    return paths
