"""Planned operations and failures in Kubernetes under streaming load. No response may be lost."""

from __future__ import annotations

import itertools
import json
import math
import re
import time
from collections import deque
from collections.abc import Callable, Iterable
from typing import NamedTuple

from deployed import CHART, Deployed, Streams
from images import NEXT
from services import until
from whole_cluster import Cluster

GROUPS, FRONTENDS, SERVERS, ROUTERS = "role=group", "role=frontend", "app=sglang", "app=kevlar-router"
GROUP, FRONTEND, SERVER, ROUTER = (
    "deployment/kevlar-group",
    "statefulset/kevlar-frontend",
    "deployment/sglang",
    "deployment/kevlar-router",
)
#: which Service clients of these manifests and Helm releases use
SERVICES = {"groups": "kevlar", "upgrade": "kevlar", "router": "kevlar-router", "tiny": "tiny", "relay": "relay-router"}
#: In the scenario in which groups follow the load: requests of each group, and how many readings there are before one
#: goes, as an autoscaler waits for a lull to last.
REQUESTS_PER_GROUP, SCALE_DOWN_READINGS = 20, 4
#: seconds after which Kubernetes has given a node up that is cut off, and made new pods
NODE_EVICTION_S = 100
#: seconds for a replaced pod to finish its responses
POD_EXIT_TIMEOUT_S = 300
#: Adds a flag in which frontends and groups must agree to those of values/server.yaml.
NEW_MODEL_ARGS = "model.args={--dtype=float32,--random-seed=7,--max-total-tokens=200000,--context-length=16384}"


class Scene(NamedTuple):
    cluster: Cluster
    deployed: Deployed
    streams: Streams


Act = Callable[[Scene], None]


class Scenario(NamedTuple):
    about: str
    #: the manifests or the Helm release that run before
    manifests: str
    act: Act


def _delete(labels: str, *flags: str) -> Act:
    def act(scene: Scene) -> None:
        deployed = scene.deployed
        deployed.kubectl("delete", "pod", next(iter(deployed.pods(labels))), *flags)

    return act


def _restart(workload: str) -> Act:
    return lambda scene: print(scene.deployed.kubectl("rollout", "restart", workload))


def _scale(workload: str, *sizes: int) -> Act:
    def act(scene: Scene) -> None:
        for size in sizes:
            scene.deployed.scale(workload, size)

    return act


def _apply(manifests: str) -> Act:
    return lambda scene: scene.deployed.apply(manifests)


def _change_flags(scene: Scene) -> None:
    """The rollout of the frontends waits at the first one, until a group has started with its flags."""
    last = max(scene.deployed.pods(FRONTENDS))  # Kubernetes begins with it
    before = scene.deployed.address(last)
    scene.deployed.apply("flag", wait=False)
    scene.deployed.wait_for_next(last, before, port=31000)
    scene.deployed.kubectl("rollout", "restart", GROUP)


def _helm_upgrade(release: str, setting: str) -> Act:
    def act(scene: Scene) -> None:
        deployed, labels = scene.deployed, f"app={SERVICES[release]}"

        def pod_ids() -> set[str]:
            return set(deployed.kubectl("get", "pods", "-l", labels, "-o=jsonpath={.items[*].metadata.uid}").split())

        old = pod_ids()
        deployed.helm("upgrade", release, CHART, "--reuse-values", f"--set={setting}")
        deployed.wait()
        until("the upgrade to replace every pod", lambda: old and old.isdisjoint(pod_ids()), POD_EXIT_TIMEOUT_S)
        deployed.helm("test", release)

    return act


def _drain(scene: Scene) -> None:
    """Drain the node of a frontend. The node also has a group, unless all groups are elsewhere."""
    deployed = scene.deployed
    node = max(deployed.pods(FRONTENDS).values(), key=[*deployed.pods(GROUPS).values()].count)
    on_it = deployed.kubectl("get", "pods", "-o", "name", f"--field-selector=spec.nodeName={node}")
    print(f"{node} has {' and '.join(on_it.split())}", flush=True)
    deployed.kubectl("drain", node, "--ignore-daemonsets", "--delete-emptydir-data")
    deployed.kubectl("uncordon", node)


def _cut(scene: Scene) -> None:
    """Disconnect a node with a group and without a frontend."""
    taken = set(scene.deployed.pods(FRONTENDS).values())
    node = next(node for node in scene.deployed.pods(GROUPS).values() if node not in taken)
    scene.cluster.nodes[node].plug("down")
    time.sleep(NODE_EVICTION_S)
    scene.cluster.nodes[node].plug("up")


def _disturb_workers(routers: str) -> Act:
    """Delete, evict and move the pods behind the routers with these labels. Each time, all must get requests again."""

    def act(scene: Scene) -> None:
        deployed = scene.deployed
        # Two of them share a node, and so can have each other's addresses, while another one serves.
        deployed.scale(SERVER, max(3, len(scene.cluster.nodes) + 1))
        steps = {"deleted": _delete(SERVERS, "--force", "--grace-period=0"), "evicted": _evict, "swapped": _swap}
        for name, step in steps.items():
            step(scene)
            deployed.wait()
            until(f"requests at every pod, after some were {name}", _all_get_requests(deployed, routers))
            print(f"{name}: every router sends requests to every pod", flush=True)

    return act


def _evict(scene: Scene) -> None:
    pod = next(iter(scene.deployed.pods(SERVERS)))
    eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": pod}})
    scene.deployed.kubectl("create", f"--raw=/api/v1/namespaces/default/pods/{pod}/eviction", "-f", "-", given=eviction)


def _swap(scene: Scene) -> None:
    """Two pods crash, and return under each other's addresses, as after a restart of their node."""
    deployed = scene.deployed
    pods = deployed.pods(SERVERS)
    node = max(pods.values(), key=[*pods.values()].count)
    first, second, *_ = (pod for pod in pods if pods[pod] == node)
    swapped = {first: deployed.address(second), second: deployed.address(first)}
    scene.cluster.nodes[node].move_pods(swapped)
    until("the pods' new addresses", lambda: all(deployed.address(pod) == swapped[pod] for pod in swapped))
    deployed.kubectl("wait", "--for=condition=Ready", f"--timeout={POD_EXIT_TIMEOUT_S}s", "pod", *swapped)


def _all_get_requests(deployed: Deployed, routers: str) -> Callable[[], bool]:
    """A condition: each router has had requests at each pod's address, and knows no other worker."""
    wanted = {f"http://{deployed.address(pod)}:30000" for pod in deployed.pods(SERVERS)}
    unused = {router: set(wanted) for router in deployed.pods(routers)}

    def holds() -> bool:
        are_current = True
        for router, urls in unused.items():
            workers = deployed.workers_of(router)
            urls -= {worker["url"] for worker in workers if worker["is_healthy"] and worker["load"]}
            are_current &= {worker["url"] for worker in workers} == wanted
        return are_current and not any(unused.values())

    return holds


def _autoscale(scene: Scene) -> None:
    """Scale as KEDA would with docker/kubernetes/operators/scaled-object.yaml, at full load and at a fifth of it."""
    _follow_load(scene.deployed, 3)
    scene.streams.fewer()
    _follow_load(scene.deployed, 1)
    scene.streams.more()


def _follow_load(deployed: Deployed, last: int) -> None:
    """Scale with the load until there are ``last`` groups."""
    needed: deque[int] = deque([0], SCALE_DOWN_READINGS)

    def decide() -> bool:
        requests = _requests(deployed)
        needed.append(max(1, math.ceil(requests / REQUESTS_PER_GROUP)))
        groups, runs = max(needed), len(deployed.pods(GROUPS))
        if groups > runs or (groups < runs and len(needed) == SCALE_DOWN_READINGS):
            print(f"{requests:g} requests need {groups} groups, and there are {runs}", flush=True)
            deployed.scale(GROUP, groups)
            runs = groups
        return runs == last

    until(f"{last} groups", decide)


def _requests(deployed: Deployed) -> float:
    requests = 0.0
    for pod in deployed.pods(FRONTENDS):
        output = deployed.kubectl("get", f"--raw=/api/v1/namespaces/default/pods/{pod}:30000/proxy/metrics")
        requests += sum(map(float, re.findall(r"^sglang_kevlar_(?:group|held)_requests(?:{.*})? (\S+)$", output, re.M)))
    return requests


ALL = {
    "delete": Scenario("a group is deleted", "groups", _delete(GROUPS)),
    "force": Scenario("a group is deleted by force", "groups", _delete(GROUPS, "--force", "--grace-period=0")),
    "groups": Scenario("groups are rolled out", "groups", _restart(GROUP)),
    "scale": Scenario("groups are scaled to 1 and back", "groups", _scale(GROUP, 1, 2)),
    "frontends": Scenario("frontends are rolled out", "groups", _restart(FRONTEND)),
    "scale-frontends": Scenario("frontends are scaled to 3 and back", "groups", _scale(FRONTEND, 3, 2)),
    "drain": Scenario("a node is drained", "groups", _drain),
    "cut": Scenario("a node without a frontend is cut off", "groups", _cut),
    "autoscale": Scenario("groups follow the load", "groups", _autoscale),
    "upgrade": Scenario("another version is applied", "groups", _apply("upgrade")),
    "flag": Scenario("another flag is applied", "upgrade", _change_flags),
    "router-delete": Scenario("a server behind the router is deleted", "router", _delete(SERVERS)),
    "router-scale": Scenario("servers behind the router are scaled", "router", _scale(SERVER, 1, 3, 2)),
    "router-servers": Scenario("servers behind the router are rolled out", "router", _restart(SERVER)),
    "router-pods": Scenario("servers are deleted, evicted and swap addresses", "router", _disturb_workers(ROUTERS)),
    "routers": Scenario("routers are rolled out", "router", _restart(ROUTER)),
    "helm-image": Scenario("Helm upgrades the server's image", "tiny", _helm_upgrade("tiny", f"image.tag={NEXT}")),
    "helm-flag": Scenario("Helm adds a model flag", "tiny", _helm_upgrade("tiny", NEW_MODEL_ARGS)),
    "relay-pods": Scenario("as router-pods, in relay mode", "relay", _disturb_workers(f"app={SERVICES['relay']}")),
    "helm-router": Scenario("Helm upgrades the routers' image", "relay", _helm_upgrade("relay", f"image.tag={NEXT}")),
}


def play(cluster: Cluster, names: Iterable[str]) -> bool:
    """Run the scenarios under continuous load. Returns whether all responses were complete and correct."""
    deployed, all_right = Deployed(cluster), True
    for service, wanted in itertools.groupby(names, lambda name: SERVICES[ALL[name].manifests]):
        for manifests, other in SERVICES.items():
            if other != service:
                deployed.remove(manifests)
        streams = None
        for name in wanted:
            scenario = ALL[name]
            deployed.apply(scenario.manifests)
            if streams is None:
                streams = deployed.streams(service, scenario.manifests)
            began = time.monotonic()
            scenario.act(Scene(cluster, deployed, streams))
            deployed.wait()
            took = time.monotonic() - began
            is_right, output = streams.result()
            all_right &= is_right
            print(f"{name}: {scenario.about}, {took:.0f} s: {output}", flush=True)
        assert streams is not None
        is_right, output = streams.end()
        all_right &= is_right
        print(f"responses that finished later: {output}", flush=True)
    return all_right
