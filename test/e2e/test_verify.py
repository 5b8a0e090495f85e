"""`sglang-kevlar verify MODEL` as a user runs it, on paced engines."""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import psutil
import pytest

from sglang_cpu import non_repeatable, pacing
from sglang_kevlar.config.flag_table import NO_SLOW_DETECTION_ENVIRONMENT

pytestmark = [pytest.mark.slow, pytest.mark.timeout(1200)]

KEY = "key-of-production"


@contextlib.contextmanager
def verify(models: Path, out: Path, *flags: str, **variables: str):
    """Afterwards, no process that the command has started may be left."""
    command = [sys.executable, "-m", "sglang_kevlar", "verify", str(models / "llama-f32"), "--dtype", "float32"]
    command += ["--duration", "16", "--out", str(out), "--sleep-on-idle", "--hang-timeout", "10", *flags]
    env = {**os.environ, pacing.VARIABLE: "slowdown=2,load_s=0.1", NO_SLOW_DETECTION_ENVIRONMENT: "", **variables}
    with subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, env=env, cwd=out
    ) as run:
        try:
            yield run
        finally:
            run.terminate()
    assert [each.info for each in psutil.process_iter(["cwd", "cmdline"]) if each.info["cwd"] == str(out)] == []


def test_a_healthy_server_passes_on_engines_that_do_not_repeat_themselves(models, tmp_path):
    with verify(models, tmp_path, "--api-key", KEY, "--next-epoch", "off", **{non_repeatable.VARIABLE: "0.1"}) as run:
        print(printed := run.communicate()[0])
    assert run.returncode == 0 and "exact output is not required" in printed
    report = json.loads(text := (tmp_path / "report.json").read_text())
    assert report["first_start_s"] and "so the rest takes about" in printed
    assert report["recovery_problems"] == {"--keep-kv on --next-epoch on": ""}
    for fault in ("kill", "hang"):
        assert report["baseline"]["trials"][fault]["lost"] and not report["kevlar"]["trials"][fault]["lost"]
    exception = report["kevlar"]["trials"]["exception"]
    assert not exception["lost"] and exception["failover"]["recovery"] == "reset" and "An exception" in printed
    for private in (KEY, str(models), f'"{socket.gethostname()}"', "input_ids"):
        assert private not in text + (tmp_path / "report.html").read_text()


def test_wrong_replicated_kv_fails_the_check_of_the_output(models, tmp_path):
    path = os.pathsep.join([str(Path(__file__).parent / "programs/blank_kv"), os.environ.get("PYTHONPATH", "")])
    flags = ["--keep-kv", "off", "--input-len", "400", "--disable-features", "self-check", "--audit-share", "0"]
    with verify(models, tmp_path, *flags, PYTHONPATH=path) as run:
        print(printed := run.communicate()[0])
    assert run.returncode == 1 and "must be exact" in printed and "FAILED: output after the" in printed


@pytest.mark.parametrize("load_s", [0, 3])
def test_ctrl_c_under_load_leaves_no_process(models, tmp_path, load_s):
    with verify(models, tmp_path) as run:
        assert any("through a kill" in line for line in run.stdout)
        time.sleep(load_s)  # the line is printed just before the load begins
        run.send_signal(signal.SIGINT)
        printed = run.communicate()[0]
    assert run.returncode == 130 and "Interrupted" in printed and "Traceback" not in printed, printed
