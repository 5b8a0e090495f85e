"""A router follows the files of its certificates: those that it serves, presents to workers, and trusts."""

from __future__ import annotations

import shutil
import ssl
import sys
from pathlib import Path

import pytest

from kevlar_testing.certificates import certificate_for_loopback, served_certificate
from kevlar_testing.fakes.mock_worker import StandIn
from kevlar_testing.fakes.relay_world import count_to
from kevlar_testing.fakes.router_process import client, router_process
from kevlar_testing.ports import free_port
from sglang_kevlar.http_common import certificates
from sglang_kevlar.http_common.certificates import RenewedContext

pytestmark = [pytest.mark.gate, pytest.mark.io]


def worker_context(own: tuple[str, str], trusted: str) -> ssl.SSLContext:
    context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile=trusted)
    context.verify_mode = ssl.CERT_REQUIRED
    context.load_cert_chain(*own)
    return context


async def test_router_follows_a_secret_that_kubernetes_replaces(tmp_path: Path) -> None:
    made = {}
    for version in ("old", "new"):
        (tmp_path / version).mkdir()
        made[version] = {name: certificate_for_loopback(tmp_path / version, name) for name in ("own", "client", "peer")}
    secret, admin_port = tmp_path / "secret", free_port()
    secret.symlink_to("old")
    worker = await StandIn(secure=worker_context(made["old"]["peer"], made["old"]["client"][0])).start()
    command = [sys.executable, "-m", "sglang_kevlar", "router", "--router-mode=relay", "--port=0"]
    command += ["--worker-urls", worker.url, f"--admin-port={admin_port}", f"--ca-cert-paths={secret}/peer.crt"]
    command += [f"--tls-cert-path={secret}/own.crt", f"--tls-key-path={secret}/own.key"]
    command += [f"--client-cert-path={secret}/client.crt", f"--client-key-path={secret}/client.key"]
    async with router_process(command, tmp_path) as router:
        await router.until_serving(1)
        await worker.die()
        await router.until_logged("has exited")
        worker = await StandIn(
            worker.port, secure=worker_context(made["new"]["peer"], made["new"]["client"][0])
        ).start()
        await router.until_logged("has a certificate that this host does not trust")
        (tmp_path / "next").symlink_to("new")
        (tmp_path / "next").replace(secret)
        async with client(router.url, verify=ssl.create_default_context(cafile=made["new"]["own"][0])) as http:
            assert (await http.post("/generate", json=count_to(3))).status_code == 200
        assert served_certificate(admin_port) == Path(made["new"]["own"][0]).read_text()
    await worker.die()


async def test_certificate_without_its_key_is_not_used_until_the_key_follows(tmp_path, monkeypatch, caplog) -> None:
    monkeypatch.setattr(certificates, "RETRY_INTERVAL_S", 0)
    files, new = (certificate_for_loopback(tmp_path, name) for name in ("old", "new"))
    renewed = RenewedContext(files, lambda: worker_context(files, files[0]))
    first = renewed.current()
    shutil.move(new[0], files[0])
    assert renewed.current() is renewed.current() is first
    assert caplog.text.count("Keeping the previous TLS certificates") == 1
    shutil.move(new[1], files[1])
    assert renewed.current() is renewed.current() is not first
