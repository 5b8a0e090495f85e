"""Only holders of the cluster key can connect."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
import zmq

from sglang_kevlar.config import keys

WAIT = 3_000


@pytest.fixture
def context() -> Iterator[zmq.Context]:
    context = zmq.Context()
    context.linger = 0  # for all sockets, because a client that the server rejects can never send its message
    yield context
    context.destroy(linger=0)


def made() -> keys.ClusterKey:
    secret = keys.generate().encode()
    return keys.ClusterKey(secret, zmq.curve_public(secret))


def listening(context: zmq.Context, key: keys.ClusterKey | None) -> tuple[zmq.Socket, str]:
    server = context.socket(zmq.ROUTER)
    keys.secure_server(server, key)
    port = server.bind_to_random_port("tcp://127.0.0.1")
    return server, f"tcp://127.0.0.1:{port}"


def heard(server: zmq.Socket, wait: int) -> bytes | None:
    return server.recv_multipart()[-1] if server.poll(wait) else None


def dialled(context: zmq.Context, key: keys.ClusterKey | None, endpoint: str) -> zmq.Socket:
    client = context.socket(zmq.DEALER)
    keys.secure_client(client, key)
    client.connect(endpoint)
    client.send(b"hello")
    return client


def test_client_with_the_cluster_key_can_connect(context: zmq.Context) -> None:
    key = made()
    admission = keys.admit_only(context, key)
    server, endpoint = listening(context, key)
    client = dialled(context, key, endpoint)
    assert heard(server, WAIT) == b"hello"
    client.close()
    admission.stop()


@pytest.mark.parametrize("which", ["none", "another", "its own pair behind the server's public key"])
def test_client_without_the_cluster_key_cannot_connect(context: zmq.Context, which: str) -> None:
    key, other = made(), made()
    admission = keys.admit_only(context, key)
    server, endpoint = listening(context, key)
    if which == "its own pair behind the server's public key":
        client = context.socket(zmq.DEALER)
        client.curve_publickey, client.curve_secretkey, client.curve_serverkey = other.public, other.secret, key.public
        client.connect(endpoint)
        client.send(b"hello")
    else:
        client = dialled(context, None if which == "none" else other, endpoint)
    assert heard(server, 500) is None
    client.close()
    client = dialled(context, key, endpoint)
    assert heard(server, WAIT) == b"hello"
    client.close()
    admission.stop()


def test_key_is_loaded_from_a_file_or_from_the_environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv(keys.ENVIRONMENT, raising=False)
    assert keys.load(None) is None
    file = tmp_path / "key"
    file.write_text(keys.generate() + "\n")
    file.chmod(0o600)
    loaded = keys.load(str(file))
    monkeypatch.setenv(keys.ENVIRONMENT, file.read_text())
    assert loaded == keys.load(None)
    assert loaded.secret.decode() not in repr(loaded)


def test_generated_key_file_is_readable_only_by_its_owner(tmp_path: Path) -> None:
    with open(tmp_path / "key", "w") as file:
        os.fchmod(file.fileno(), 0o644)  # the mode with which most shells create a file
        subprocess.run([sys.executable, "-m", "sglang_kevlar.cluster.keys"], stdout=file, check=True)
    assert keys.load(str(tmp_path / "key")) is not None


def test_invalid_exposed_or_missing_key_file_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "key"
    for text in ("", "too short", "x" * 41, "\x00" * 40):
        file.write_text(text)
        file.chmod(0o600)
        with pytest.raises(keys.ClusterKeyError, match="is not a valid cluster key"):
            keys.load(str(file))
    file.chmod(0o640)
    with pytest.raises(keys.ClusterKeyError, match="chmod 600"):
        keys.load(str(file))
    with pytest.raises(keys.ClusterKeyError, match="cannot read"):
        keys.load(str(tmp_path / "missing"))


@pytest.mark.parametrize(
    ("host", "loopback"),
    [
        ("127.0.0.1", True),
        ("::1", True),
        ("[::1]", True),
        ("localhost", True),
        ("10.0.0.1", False),
        ("0.0.0.0", False),
        ("*", False),
    ],
)
def test_loopback_hosts_are_recognized(host: str, loopback: bool) -> None:
    assert keys.is_loopback(host) is loopback


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_key_saved_by_a_windows_editor_is_loaded(
    encoding: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    key = made()
    file = tmp_path / "key"
    file.touch(0o600)
    file.write_bytes((key.secret.decode() + "\r\n").encode(encoding))
    assert keys.load(str(file)) == key
    if encoding != "utf-16":  # a shell puts the bytes of a file into a variable
        monkeypatch.setenv(keys.ENVIRONMENT, file.read_text("utf-8"))
        assert keys.load(None) == key


def test_binary_key_file_is_refused_as_not_utf_8(tmp_path: Path) -> None:
    file = tmp_path / "key"
    file.touch(0o600)
    file.write_bytes(b"\x80" * 40)
    with pytest.raises(keys.ClusterKeyError, match="key: it is not text in UTF-8"):
        keys.load(str(file))
