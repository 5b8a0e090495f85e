"""Kubernetes' API server, with its database, certificates and users; and the other programs of a control plane."""

from __future__ import annotations

import json
import os
import subprocess
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

from services import TOOLS, Services, run, until, write

from sglang_kevlar.runtime.supervisor.free_port import free_port

#: Users that every cluster has, with their groups.
USERS = {
    "admin": "system:masters",
    "system:kube-controller-manager": "",
    "system:kube-scheduler": "",
    "system:kube-proxy": "",
    "coredns": "system:masters",
}
SERVICES = "10.96.0.0/16"


class ControlPlane:
    def __init__(self, folder: Path, address: str, ports: tuple[int, int, int], host: Iterable[str] = ()) -> None:
        """``ports``: API server, etcd client and etcd peer port. ``host``: the prefix of commands that run there."""
        self.services = Services(folder)
        self.folder, self.address = folder, address
        self._ports, self._host = ports, tuple(host)

    def kubectl(self, *arguments: object, quiet: bool = False, given: str | None = None) -> str:
        return run(*self.client_line("kubectl"), *arguments, quiet=quiet, given=given)

    def client_line(self, program: str) -> list[str]:
        return [*self._host, str(TOOLS / program), f"--kubeconfig={self.folder}/admin.conf"]

    def _start(self, name: str, program: str, *flags: str) -> None:
        self.services.start(name, *self._host, TOOLS / program, *flags)

    def start_api(self, nodes: Iterable[str] = ()) -> None:
        """Start etcd and the API server, for the users above and ``nodes``, and wait for them."""
        self._write_credentials(nodes)
        port, database, peers = self._ports
        keys = self.folder / "keys"
        here, there = f"http://127.0.0.1:{database}", f"http://127.0.0.1:{peers}"
        self._start(
            "etcd",
            "etcd",
            f"--data-dir={self.folder}/etcd",
            f"--listen-client-urls={here}",
            f"--advertise-client-urls={here}",
            f"--listen-peer-urls={there}",
            f"--initial-advertise-peer-urls={there}",
            f"--initial-cluster=default={there}",
            "--unsafe-no-fsync",
            "--log-level=warn",
        )
        self._start(
            "apiserver",
            "kube-apiserver",
            f"--etcd-servers={here}",
            f"--bind-address={self.address}",
            f"--advertise-address={self.address}",
            f"--secure-port={port}",
            f"--service-cluster-ip-range={SERVICES}",
            "--authorization-mode=Node,RBAC",
            f"--token-auth-file={keys}/tokens.csv",
            f"--tls-cert-file={keys}/api.crt",
            f"--tls-private-key-file={keys}/api.key",
            "--service-account-issuer=https://kubernetes.default.svc",
            f"--service-account-key-file={keys}/accounts.key",
            f"--service-account-signing-key-file={keys}/accounts.key",
            "--enable-admission-plugins=NodeRestriction",
            "--kubelet-preferred-address-types=InternalIP",
            "--profiling=false",
        )
        until("API server", lambda: self.kubectl("get", "--raw=/readyz", quiet=True) == "ok", 300)

    def start_scheduler(self) -> None:
        configuration = f"--kubeconfig={self.folder}/kube-scheduler.conf"
        self._start("scheduler", "kube-scheduler", configuration, "--leader-elect=false", "--secure-port=0")

    def start_controllers(self, dns: str) -> None:
        """``dns``: the address of the name server for pods."""
        self._start(
            "controller-manager",
            "kube-controller-manager",
            f"--kubeconfig={self.folder}/kube-controller-manager.conf",
            f"--service-account-private-key-file={self.folder}/keys/accounts.key",
            f"--root-ca-file={self.folder}/keys/ca.crt",
            "--use-service-account-credentials",
            "--leader-elect=false",
            "--bind-address=127.0.0.1",
            "--profiling=false",
        )
        self.start_scheduler()
        # As kubeadm sets it up: answers about the cluster are not cached.
        text = f""".:53 {{
    bind {dns}
    errors
    kubernetes cluster.local {{
        kubeconfig {self.folder}/coredns.conf cluster
        ttl 30
    }}
}}
"""
        self._start("coredns", "coredns", f"-conf={write(self.folder / 'Corefile', text)}")

    def stop(self) -> None:
        for name in ("coredns", "scheduler", "controller-manager", "apiserver", "etcd"):
            self.services.stop(name)

    def _write_credentials(self, nodes: Iterable[str]) -> None:
        keys = self.folder / "keys"
        keys.mkdir(parents=True, exist_ok=True)
        new = ("openssl", "req", "-newkey", "rsa:2048", "-nodes")
        run(*new, "-x509", "-days", "30", "-subj", "/CN=ca", "-keyout", keys / "ca.key", "-out", keys / "ca.crt")
        run("openssl", "genrsa", "-out", keys / "accounts.key", "2048")
        run(*new, "-subj", "/CN=kube-apiserver", "-keyout", keys / "api.key", "-out", keys / "api.csr")
        names = f"subjectAltName=IP:{self.address},IP:10.96.0.1,DNS:kubernetes,DNS:kubernetes.default.svc"
        sign = ("openssl", "x509", "-req", "-days", "30", "-in", keys / "api.csr", "-out", keys / "api.crt")
        signer = ("-CA", keys / "ca.crt", "-CAkey", keys / "ca.key", "-CAcreateserial")
        run(*sign, *signer, "-extfile", write(keys / "names", names))
        lines = []
        users = {**USERS, **{f"system:node:{node}": "system:nodes" for node in nodes}}
        for number, (user, groups) in enumerate(users.items()):
            token = os.urandom(16).hex()
            lines.append(f"{token},{user},{number}" + (f',"{groups}"' if groups else ""))
            self._write_user(user.rpartition(":")[2], token)
        write(keys / "tokens.csv", "\n".join(lines) + "\n")

    def _write_user(self, name: str, token: str) -> None:
        server = {
            "server": f"https://{self.address}:{self._ports[0]}",
            "certificate-authority": f"{self.folder}/keys/ca.crt",
        }
        configuration = {
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "cluster", "cluster": server}],
            "users": [{"name": "user", "user": {"token": token}}],
            "contexts": [{"name": "cluster", "context": {"cluster": "cluster", "user": "user"}}],
            "current-context": "cluster",
        }
        write(self.folder / f"{name}.conf", json.dumps(configuration))


@contextmanager
def standalone_api_server(folder: Path) -> Iterator[ControlPlane]:
    """Run an API server on loopback, without controllers or nodes."""
    plane = ControlPlane(folder, "127.0.0.1", (free_port(0, 3), free_port(1, 3), free_port(2, 3)))
    try:
        plane.start_api()
        yield plane
    finally:
        plane.stop()


def check(arguments: Iterable[str]) -> int:
    """Run `kubectl apply` with these arguments against a standalone API server. Returns the exit status."""
    with tempfile.TemporaryDirectory() as folder, standalone_api_server(Path(folder)) as plane:
        return subprocess.run([*plane.client_line("kubectl"), "apply", "--dry-run=server", *arguments]).returncode
