"""A whole cluster: a control plane and some nodes, below one folder."""

from __future__ import annotations

import json
import os
import shutil
from pathlib import Path

import images
import nodes
from control_plane import ControlPlane
from nodes import GATEWAY, Node
from services import HOME, TOOLS, run, until

FOLDER = HOME / "cluster"
#: GPUs that each node says it has. Kubernetes asks for no device behind that.
GPUS = 2


class Cluster:
    def __init__(self) -> None:
        self.plane = ControlPlane(FOLDER, GATEWAY, (42443, 42379, 42380), nodes.inside("cp"))
        self.kubectl = self.plane.kubectl
        self.nodes = {file.name: self._node(int(file.name[1:])) for file in sorted(FOLDER.glob("n[0-9]*/"))}

    def _node(self, number: int) -> Node:
        return Node(self.plane.services, number, GATEWAY)

    @property
    def runs(self) -> bool:
        return FOLDER.exists()

    def _problem(self) -> str:
        """Return why no new cluster can start, or an empty string if one can."""
        if os.geteuid() != 0:
            return "nodes need root"
        if not (TOOLS / "kubelet").exists() or shutil.which("containerd") is None:
            return "Kubernetes or containerd is missing: tools/cluster/install.sh"
        if not (nodes.CONTROL_GROUPS / "cpuset").is_dir():
            return "nodes need control groups of version 1 (systemd.unified_cgroup_hierarchy=0 at the kernel's start)"
        return f"there is a cluster in {FOLDER}" if self.runs else ""

    def up(self, count: int, tag: str, image: Path | None) -> None:
        """``image``: the archive of a built image for all pods. Without it the pods run this working tree."""
        if problem := self._problem():
            raise SystemExit(f"error: {problem}")
        found = images.make(FOLDER, tag)
        numbers = range(1, count + 1)
        nodes.connect(numbers)
        self.plane.start_api(f"n{number}" for number in numbers)
        self.plane.start_controllers(GATEWAY)
        for number in numbers:
            node = self._node(number)
            self.nodes[node.name] = node
            node.prepare([] if image else images.shared_folders(FOLDER))
            node.start()
            for archive in (*found, *([image] if image else [])):
                node.load(archive)
        # Clients are beside the control plane, and reach Services as a node does.
        proxy = f"--config={self.nodes['n1'].folder}/proxy.json"
        self.plane.services.start("clients-proxy", *nodes.inside("cp"), TOOLS / "kube-proxy", proxy)
        self._wait()

    def turn_on(self, node: Node) -> None:
        node.start()
        self._wait()

    def _wait(self) -> None:
        until(
            "all nodes are ready", lambda: self.kubectl("get", "nodes", quiet=True).count(" Ready") == len(self.nodes)
        )
        # Kubernetes' documented way to have a resource without a device plug-in.
        patch = [{"op": "add", "path": "/status/capacity/nvidia.com~1gpu", "value": str(GPUS)}]
        for name in self.nodes:
            self.kubectl("patch", "node", name, "--subresource=status", "--type=json", "-p", json.dumps(patch))

    def down(self) -> None:
        for node in self.nodes.values():
            node.stop()
        self.plane.services.stop("clients-proxy")
        self.plane.stop()
        nodes.disconnect()
        # Nothing that is mounted may be deleted with it.
        if str(FOLDER) in run("findmnt", "--list", "--noheadings", "--output=TARGET"):
            raise SystemExit(f"error: something is still mounted below {FOLDER}")
        shutil.rmtree(FOLDER, ignore_errors=True)
