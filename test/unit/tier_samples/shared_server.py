"""Copied to several names, which choose the flags. A mock stands for the server, and prints its life cycle."""

from pathlib import Path

import pytest

from kevlar_testing.plugins import shared_servers

SERVER_FLAGS = (Path(__file__).stem.rpartition("_")[2],)


class MockServer:
    def __init__(self, model, log, flag):
        self.flag = flag

    def __enter__(self):
        print(f"\nevent: start {self.flag}")
        return self

    def __exit__(self, *_):
        print(f"\nevent: stop {self.flag}")

    def wait_ready(self):
        pass

    wait_idle = wait_ready


shared_servers.Server = MockServer
shared_servers.flush = lambda server: print(f"\nevent: flush {server.flag}")


@pytest.fixture(scope="module")
def models():
    return Path("models")


def test_gets_a_server_with_its_flags(shared_server):
    assert (shared_server.flag,) == SERVER_FLAGS
