"""A tool finds the secret of the launch that its URL leads to, and of no other."""

from __future__ import annotations

import socket
import stat
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.runtime import launch_secret

PROGRAM = Path(__file__).parent.with_name("programs") / "secret_holder.py"


@contextmanager
def launch(host: str, *path: str):
    """Yields the port and the secret of a process that listens on ``host``."""
    command = [sys.executable, PROGRAM, host, *path]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        port, secret = process.stdout.readline().split()
        yield int(port), secret


def test_each_url_gets_the_secret_of_its_own_launch_while_that_runs():
    with launch("127.0.0.1") as (port, secret), launch("0.0.0.0") as (other_port, other_secret):
        assert secret != other_secret and len(secret) == 64
        assert launch_secret.find(f"http://127.0.0.1:{port}") == secret
        assert launch_secret.find(f"http://localhost:{port}/prefix") == secret
        assert launch_secret.find(f"http://127.0.0.2:{other_port}") == other_secret
        with socket.create_server(("127.0.0.2", port)):
            assert launch_secret.find(f"http://127.0.0.2:{port}") is None, "another listener has that address"
    with socket.create_server(("127.0.0.1", port)):
        assert launch_secret.find(f"http://127.0.0.1:{port}") is None, "another listener has the port now"


def test_a_dual_stack_port_has_its_secret_at_an_ipv4_address_too():
    with launch("::") as (port, secret):
        assert launch_secret.find(f"http://127.0.0.1:{port}") == secret


def test_the_processes_of_a_launch_share_a_secret_that_only_their_user_can_read(tmp_path):
    path = Paths(str(tmp_path)).secret
    with launch("127.0.0.1", path) as (_, first), launch("127.0.0.1", path) as (port, second):
        assert first == second == launch_secret.find(f"http://127.0.0.1:{port}")
    assert stat.S_IMODE(Path(path).stat().st_mode) == 0o600


def test_a_program_whose_router_has_stopped_offers_no_secret():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        with launch_secret.offered("secret"):
            assert launch_secret.headers_for(url) == {"Authorization": "Bearer secret"}
        assert launch_secret.find(url) is None


@pytest.mark.parametrize("url", ["", "http://127.0.0.1:1", "http://127.0.0.1:port", "http://[::1"])
def test_a_url_that_leads_nowhere_has_no_secret(url):
    assert launch_secret.headers_for(url) == {}
