"""The cluster's nodes: each is a network namespace and a mount namespace with a kubelet, a containerd and a kube-proxy.

So nothing outside of them changes: no sysctl, no firewall rule, no route, no port.
"""

from __future__ import annotations

import json
import os
import shutil
import signal
from collections.abc import Iterable, Mapping
from pathlib import Path

from control_plane import SERVICES
from images import SANDBOX
from services import HOME, TOOLS, Services, run, until, write

#: the pods' part of the machine, in a hierarchy of control groups
GROUP = "kevlar-cluster"
GATEWAY = "10.42.0.1"
CONTROL_GROUPS = Path("/sys/fs/cgroup")
#: One group among tasks outside of groups would get the share of one of them.
CPU_SHARES = 6 * 1024
#: which containerd does not need: `native` copies an image, and mounts no file system for it
SNAPSHOTTERS = ("aufs", "btrfs", "devmapper", "overlayfs", "zfs")
#: The kubelet writes these for the whole machine. It leaves alone what already reads so, and a node's files read so.
TUNABLES = {
    "vm/overcommit_memory": "1",
    "vm/panic_on_oom": "0",
    "kernel/panic": "10",
    "kernel/panic_on_oops": "1",
    "kernel/keys/root_maxkeys": "1000000",
    "kernel/keys/root_maxbytes": "25000000",
}


def inside(host: str) -> list[str]:
    """Return the prefix that runs a command in the network of a node, or of the control plane (``cp``)."""
    # Not `ip netns exec`, which mounts /sys anew, without the control groups.
    return ["nsenter", f"--net=/run/netns/{GROUP}-{host}", "--"]


def connect(nodes: Iterable[int]) -> None:
    """Make the networks, with the control plane as their switch."""
    for host in ("cp", *(f"n{node}" for node in nodes)):
        run("ip", "netns", "add", f"{GROUP}-{host}")
        run("ip", "-n", f"{GROUP}-{host}", "link", "set", "lo", "up")
    center = ("ip", "-n", f"{GROUP}-cp")
    run(*center, "link", "add", "br0", "type", "bridge")
    run(*center, "addr", "add", f"{GATEWAY}/24", "dev", "br0")
    run(*center, "link", "set", "br0", "up")
    # For clients there. kube-proxy then gives each connection its true address.
    run(*center, "route", "add", SERVICES, "dev", "br0")
    for node in nodes:
        here = ("ip", "-n", f"{GROUP}-n{node}")
        run(*center, "link", "add", f"n{node}", "type", "veth", "peer", "name", "eth0", "netns", f"{GROUP}-n{node}")
        run(*center, "link", "set", f"n{node}", "master", "br0", "up")
        run(*here, "addr", "add", f"{_address(node)}/24", "dev", "eth0")
        run(*here, "link", "set", "eth0", "up")
        run(*here, "route", "add", "default", "via", GATEWAY)
        for other in nodes:
            if other != node:
                run(*here, "route", "add", f"10.244.{other}.0/24", "via", _address(other))
        run(*center, "route", "add", f"10.244.{node}.0/24", "via", _address(node))
        # Of this namespace only.
        run(*inside(f"n{node}"), "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.bridge.bridge-nf-call-iptables=1")


def disconnect() -> None:
    """Remove the networks, and the leftover cgroups of the pods."""
    for line in run("ip", "netns", "list").splitlines():
        if line.startswith(f"{GROUP}-"):
            run("ip", "netns", "delete", line.split()[0])
    for groups in CONTROL_GROUPS.glob(f"*/{GROUP}"):
        for group, _, _ in os.walk(groups, topdown=False):
            os.rmdir(group)


def _address(node: int) -> str:
    return f"10.42.0.{10 + node}"


class Node:
    def __init__(self, services: Services, number: int, dns: str) -> None:
        self.name = f"n{number}"
        self._services, self._number, self._dns = services, number, dns
        self.folder = services.folder / self.name
        self._socket = self.folder / "containerd.sock"
        self._containerd = ("ctr", "-a", self._socket, "-n", "k8s.io")

    def start(self) -> None:
        self._make_control_groups()
        here = ["nsenter", f"--target={self._hold_mounts()}", "--net", "--mount", "--"]
        settings = self.folder / "containerd.toml"
        self._services.start(f"{self.name}-containerd", *here, "containerd", "--config", settings)
        until(f"containerd of {self.name}", lambda: run(*self._containerd, "images", "ls", quiet=True))
        self._services.start(
            f"{self.name}-kubelet",
            *here,
            TOOLS / "kubelet",
            f"--config={self.folder}/kubelet.json",
            f"--kubeconfig={self._services.folder}/{self.name}.conf",
            f"--hostname-override={self.name}",
            f"--node-ip={_address(self._number)}",
            f"--node-labels=topology.kubernetes.io/zone=z{self._number}",
        )
        self._services.start(f"{self.name}-proxy", *here, TOOLS / "kube-proxy", f"--config={self.folder}/proxy.json")

    def load(self, image: Path) -> None:
        run(*self._containerd, "images", "import", "--snapshotter=native", image)

    def stop(self) -> None:
        """Simulate a power loss: no process shuts down gracefully."""
        for name in ("kubelet", "proxy"):
            self._services.stop(f"{self.name}-{name}", signal.SIGKILL)
        for container in run(*self._containerd, "containers", "ls", "-q", quiet=True).split():
            run(*self._containerd, "tasks", "delete", "--force", container, quiet=True)
            run(*self._containerd, "containers", "delete", container, quiet=True)
        self._services.stop(f"{self.name}-containerd")
        self._services.stop(f"{self.name}-mounts", signal.SIGKILL)

    def move_pods(self, addresses: Mapping[str, str]) -> None:
        """Kill pods with their sandboxes. The kubelet brings them back under the same names, at these addresses."""
        for pod, address in addresses.items():
            write(self.folder / "pinned" / pod, address)
        for pod in addresses:
            of_pod = f'labels."io.kubernetes.pod.name"=={pod}'
            for container in run(*self._containerd, "containers", "ls", "-q", of_pod).split():
                run(*self._containerd, "tasks", "kill", "--signal=KILL", container, quiet=True)  # it may have exited

    def plug(self, state: str) -> None:
        """Set the node's network link ``up`` or ``down``."""
        run("ip", "-n", f"{GROUP}-cp", "link", "set", self.name, state)

    def _hold_mounts(self) -> int:
        """Start a process that keeps the mount namespace. Returns its pid."""
        mounts = [f"mount --bind {self.folder}/sysctl/{name} /proc/sys/{name}" for name in TUNABLES]
        for source, target in (
            ("kubelet", "/var/lib/kubelet"),
            ("pods", "/var/log/pods"),
            ("logs", "/var/log/containers"),
        ):
            (self.folder / source).mkdir(parents=True, exist_ok=True)
            Path(target).mkdir(parents=True, exist_ok=True)
            mounts.append(f"mount --bind {self.folder}/{source} {target}")
        # A name in /run/netns of each pod, and only in here.
        mounts.append("mount -t tmpfs tmpfs /run/netns")
        done = self.folder / "mounted"
        done.unlink(missing_ok=True)
        script = [
            "set -e",
            "mount --make-rprivate /",
            *mounts,
            "mount --make-rshared /",
            f"touch {done}",
            "exec sleep infinity",
        ]
        pid = self._services.start(
            f"{self.name}-mounts", *inside(self.name), "unshare", "--mount", "sh", "-c", "; ".join(script)
        )
        until(f"mounts of {self.name}", done.exists, 10)
        return pid

    def _make_control_groups(self) -> None:
        for controller in CONTROL_GROUPS.iterdir():
            if controller.is_dir() and controller.name != "unified":
                (controller / GROUP / self.name).mkdir(parents=True, exist_ok=True)
        (CONTROL_GROUPS / "cpu" / GROUP / "cpu.shares").write_text(str(CPU_SHARES))
        parent = CONTROL_GROUPS / "cpuset" / GROUP
        for group in (parent, parent / self.name):
            for name in ("cpuset.cpus", "cpuset.mems"):
                if not (group / name).read_text().strip():
                    (group / name).write_text((group.parent / name).read_text())

    def prepare(self, mounts: Iterable[Path]) -> None:
        """Write the node's files. ``mounts``: the folders of this machine that each container mounts read-only."""
        home = self.folder
        for name, value in TUNABLES.items():
            write(home / "sysctl" / name, f"{value}\n")
        write(home / "resolv.conf", "")
        addresses = {"subnet": f"10.244.{self._number}.0/24"}
        bridge = {
            "type": "bridge",
            "bridge": "cni0",
            "isGateway": True,
            "hairpinMode": True,
            "ipam": {
                "type": "pinned-ipam",
                "dataDir": f"{home}/addresses",
                "ranges": [[addresses]],
                "routes": [{"dst": "0.0.0.0/0"}],
            },
        }
        _write_json(home / "cni/pods.conflist", cniVersion="0.4.0", name="pods", plugins=[bridge])
        (home / "cni-bin").mkdir(exist_ok=True)
        for plugin in (HOME / "tools/lib/cni").iterdir():
            (home / "cni-bin" / plugin.name).symlink_to(plugin)
        shutil.copy(Path(__file__).with_name("pinned-ipam"), home / "cni-bin")
        spec = json.loads(run("ctr", "oci", "spec"))
        spec["process"].pop("rlimits", None)
        spec["mounts"] += [
            {"source": str(path), "destination": str(path), "type": "bind", "options": ["rbind", "ro"]}
            for path in mounts
        ]
        _write_json(home / "container.json", **spec)
        cri = 'plugins."io.containerd.grpc.v1.cri"'
        write(
            home / "containerd.toml",
            f"""version = 2
root = "{home}/containerd"
state = "{home}/run"
disabled_plugins = {json.dumps([f"io.containerd.snapshotter.v1.{name}" for name in SNAPSHOTTERS])}
[grpc]
  address = "{self._socket}"
[plugins."io.containerd.internal.v1.opt"]
  path = "{home}/opt"
[{cri}]
  sandbox_image = "{SANDBOX}"
  disable_apparmor = true
  # Root may have no CAP_SYS_RESOURCE here.
  restrict_oom_score_adj = true
  disable_hugetlb_controller = true
  [{cri}.cni]
    bin_dir = "{home}/cni-bin"
    conf_dir = "{home}/cni"
  [{cri}.containerd]
    default_runtime_name = "runc"
    snapshotter = "native"
    [{cri}.containerd.runtimes.runc]
      runtime_type = "io.containerd.runc.v2"
      base_runtime_spec = "{home}/container.json"
""",
        )
        _write_json(
            home / "kubelet.json",
            apiVersion="kubelet.config.k8s.io/v1beta1",
            kind="KubeletConfiguration",
            authentication={"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
            authorization={"mode": "AlwaysAllow"},
            cgroupDriver="cgroupfs",
            cgroupRoot=f"/{GROUP}/{self.name}",
            failCgroupV1=False,
            clusterDNS=[self._dns],
            clusterDomain="cluster.local",
            resolvConf=f"{home}/resolv.conf",
            containerRuntimeEndpoint=f"unix://{self._socket}",
            # The machine is shared: nothing is evicted for want of memory or disk, and no image is removed.
            evictionHard={f"{what}.available": "0%" for what in ("memory", "nodefs", "imagefs")},
            imageGCHighThresholdPercent=100,
            failSwapOn=False,
            oomScoreAdj=0,
        )
        _write_json(
            home / "proxy.json",
            apiVersion="kubeproxy.config.k8s.io/v1alpha1",
            kind="KubeProxyConfiguration",
            mode="iptables",
            clientConnection={"kubeconfig": f"{self._services.folder}/kube-proxy.conf"},
            hostnameOverride=self.name,
            clusterCIDR="10.244.0.0/16",
            conntrack={"maxPerCore": 0, "min": 0, "tcpEstablishedTimeout": "0s", "tcpCloseWaitTimeout": "0s"},
        )


def _write_json(path: Path, **content: object) -> None:
    write(path, json.dumps(content))
