"""Runs ``pip install`` and prints what it does in a few lines; pip's log goes to a file."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

#: a `pip install` is terminated after this long
_TIMEOUT_S = 2 * 3600.0
#: the time between two progress lines, if the output is not a terminal
_PROGRESS_INTERVAL_S = 60.0
#: how many bytes at the end of pip's log are searched for what pip is doing
_RECENT_BYTES = 20_000
_ACTIVITY = re.compile(r"^\s*(Collecting|Downloading|Using cached|Building wheel for|Installing collected) (.*)$", re.M)
#: Patterns in pip's log, and what each means for the user. The first match counts.
_CAUSES = {
    r"No space left on device": "the disk is full; pip also needs space in its cache and in TMPDIR",
    r"CERTIFICATE_VERIFY_FAILED|SSLCertVerificationError": (
        "the certificate of the package index is not trusted; pip takes another one from PIP_CERT"
    ),
    r"Failed to establish a new connection|name resolution|Name or service not known|ProxyError|Timeout|refused'": (
        "pip cannot reach a package index; PIP_INDEX_URL, PIP_PROXY or pip.conf name another one or a proxy"
    ),
    r"externally-managed-environment": (
        "this Python belongs to the operating system; install into a virtual environment (python3 -m venv)"
    ),
    r"Permission denied": "this user may not write into the environment",
}


def activity(log: str) -> str:
    """What pip is doing, in a few words, by its log."""
    found = _ACTIVITY.findall(log)
    if not found:
        return "pip starts"
    verb, what = found[-1]
    if verb.startswith("Installing"):
        return f"Installing {what.count(',') + 1} packages"
    # The name of a file or requirement, without the address in front of it, and its size.
    words = what.split()
    size = words[-2:] if words[-1].endswith("B)") else []
    return " ".join([verb, words[0].rpartition("/")[2], *size])


def cause(log: str) -> str:
    """Why pip failed, in one sentence."""
    for pattern, sentence in _CAUSES.items():
        if re.search(pattern, log):
            return sentence
    if missing := _missing_pins(log):
        return f"the package index has no {', '.join(missing)} for this Python and platform; a mirror may be behind"
    errors = re.findall(r"^error: (.*)$", log, re.M | re.I)
    return errors[-1] if errors else "pip does not say why"


def _missing_pins(log: str) -> list[str]:
    """If a package is both required and constrained, pip reports its missing version as a conflict."""
    missing = re.findall(r"No matching distribution found for (\S+)", log)
    for name, version in re.findall(r"The user requested \(constraint\) ([\w.-]+)==(\S+)", log):
        required = re.findall(rf"(?:depends on|user requested) {re.escape(name)}(?![\w.-])(?:\[.*?])?([^\s;]*)", log)
        if all(each in ("", f"=={version}") for each in required):
            missing.append(f"{name}=={version}")
    return [*dict.fromkeys(missing)]


def end(log: str, lines: int = 12) -> str:
    return "\n".join(log.rstrip().splitlines()[-lines:])


class PipError(Exception):
    """``pip install`` failed. The message has the end of pip's log and the cause."""


def pip_install(what: str, arguments: Sequence[str]) -> None:
    """Install ``arguments`` with this Python's pip, whose own settings apply. Raises PipError."""
    descriptor, name = tempfile.mkstemp(prefix="sglang-kevlar-pip-", suffix=".log")
    log = Path(name)
    command = [sys.executable, "-m", "pip", "install", "--disable-pip-version-check", "--no-input", *arguments]
    started = time.monotonic()
    with os.fdopen(descriptor, "wb") as output:
        process = subprocess.Popen(
            command,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
            env={**os.environ, "PYTHONUNBUFFERED": "1"},
        )
        try:
            status = _follow(process, log, what, started)
        finally:
            if process.poll() is None:
                process.terminate()
                process.wait()
    if status != 0:
        text = log.read_text(errors="replace", encoding="utf-8")
        reason = cause(text) if status is not None else f"pip did not end within {_TIMEOUT_S / 3600:g} hours"
        raise PipError(f"{end(text)}\n\n{what} could not be installed: {reason}\nAll of pip's log: {log}")
    log.unlink()
    _print_progress(f"{what}: installed in {time.monotonic() - started:.0f} s", last=True)


def _follow(process: subprocess.Popen[bytes], log: Path, what: str, started: float) -> int | None:
    """Print pip's progress until it exits. Returns its exit status, or None on a timeout."""
    printed_at = started
    _print_progress(what)
    while time.monotonic() - started < _TIMEOUT_S:
        try:
            return process.wait(0.5)
        except subprocess.TimeoutExpired:
            pass
        if sys.stderr.isatty() or time.monotonic() - printed_at >= _PROGRESS_INTERVAL_S:
            printed_at = time.monotonic()
            with log.open("rb") as file:
                file.seek(max(0, log.stat().st_size - _RECENT_BYTES))
                recent = file.read().decode(errors="replace")
            _print_progress(f"{what}: {activity(recent)}, {printed_at - started:.0f} s")
    return None


def _print_progress(text: str, last: bool = False) -> None:
    """Print a line. On a terminal, the next line overwrites it unless ``last`` is set."""
    if sys.stderr.isatty():
        width = shutil.get_terminal_size().columns - 5
        print(f"\r\033[K    {text[:width]}", end="\n" if last else "", file=sys.stderr, flush=True)
    else:
        print(f"    {text}", file=sys.stderr, flush=True)
