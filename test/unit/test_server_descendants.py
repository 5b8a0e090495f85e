"""Tests kill all of a server's processes, so no other process may count as one of them."""

from __future__ import annotations

import subprocess
from types import SimpleNamespace

import pytest

from kevlar_testing.e2e.server import Server
from kevlar_testing.ports import free_port


@pytest.mark.parametrize(("flag", "is_ours"), [("--port", True), ("--max-total-tokens", False)])
def test_another_number_that_equals_the_port_makes_no_process_a_descendant(flag, is_ours):
    port = free_port()
    command = ["sh", "-c", "echo; read line", "sh", flag, str(port)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        assert Server._is_ours(SimpleNamespace(port=port), process.pid) is is_ours
