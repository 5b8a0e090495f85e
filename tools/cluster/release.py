"""An earlier commit is upgraded to this working tree by the steps of docs/reference/changelog.md, under load.

Each side brings its own code, chart and manifests. The engines are paced, and clients retry nothing.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import images
import yaml
from deployed import CHART, ROLLOUT_TIMEOUT_S, Deployed, Streams
from handover import PACED, SLOWDOWN
from images import EARLIER, EARLIER_DROP_IN, ROOT, manifest_tag
from siblings import MANIFEST, NAME, use_tiny_model, wait_for
from whole_cluster import FOLDER, Cluster

RELEASE = "tiny"
ROUTER = "kevlar-router"
CLIENTS = ("--streams=20", "--longest=200")


def _adapt(manifests: str, router_tag: str, pod_tag: str) -> dict[tuple[str, str], dict[str, Any]]:
    """The objects of the rendered Kustomization, by kind and name, with paced engines and these images."""
    objects = {(each["kind"], each["metadata"]["name"]): each for each in yaml.safe_load_all(manifests)}
    use_tiny_model(objects["Deployment", NAME], SLOWDOWN)
    (pod,), (router,) = (
        objects["Deployment", name]["spec"]["template"]["spec"]["containers"] for name in (NAME, ROUTER)
    )
    pod["image"] = f"sglang-kevlar:{pod_tag}"
    pod["args"] = [flag.replace("--device=cuda", "--device=cpu") for flag in pod["args"]]
    pod["args"].append("--incremental-streaming-output")  # for exact counts in each event
    router["image"] = f"sglang-kevlar:{router_tag}"
    router["args"].append("--router-mode=relay")  # this image has SGLang
    router["resources"]["requests"]["cpu"] = "100m"
    return objects


def _upgrade(deployed: Deployed, what: str, clients: Streams, labels: str, apply: Callable[[], object]) -> bool:
    """Returns whether all responses were right, from before ``apply`` until no pod with these labels is an old one."""

    def pod_ids() -> set[str]:
        return set(deployed.kubectl("get", "pods", "-l", labels, "-o=jsonpath={.items[*].metadata.uid}").split())

    old = pod_ids()
    apply()
    # Until then a new replica may crash again and again, because only old frontends run.
    wait_for("the old pods to exit", lambda: old and old.isdisjoint(pod_ids()), ROLLOUT_TIMEOUT_S)
    deployed.wait()
    is_right, output = clients.end()
    print(f"release: {what}: {output}", flush=True)
    return is_right


def _upgrade_chart(deployed: Deployed, earlier: Path) -> bool:
    deployed.remove(RELEASE)
    deployed.install(RELEASE, EARLIER, PACED, chart=earlier / CHART.relative_to(ROOT))
    deployed.wait()
    clients = deployed.streams(RELEASE, RELEASE, "chart-streams", CLIENTS)
    upgrade = partial(deployed.install, RELEASE, manifest_tag(), PACED)
    if not _upgrade(deployed, "the chart", clients, f"app={RELEASE}", upgrade):
        return False
    deployed.helm("test", RELEASE)
    deployed.remove(RELEASE)
    return True


def _upgrade_pods_and_routers(deployed: Deployed, earlier: Path) -> bool:
    """The routers go first, because only new ones send the key that new pods require."""

    def apply(folder: Path, router_tag: str, pod_tag: str, prefix: str = "") -> None:
        objects = _adapt(deployed.kubectl("kustomize", folder), router_tag, pod_tag)
        chosen = [each for (_, name), each in objects.items() if name.startswith(prefix)]
        deployed.kubectl("apply", "-f", "-", given=yaml.safe_dump_all(chosen))

    current = MANIFEST.parent
    apply(earlier / current.relative_to(ROOT), EARLIER, EARLIER_DROP_IN)
    deployed.wait()
    for name in (ROUTER, NAME):
        clients = deployed.streams(ROUTER, NAME, "router-streams", CLIENTS)
        upgrade = partial(apply, current, manifest_tag(), manifest_tag(), name)
        if not _upgrade(deployed, name, clients, f"app={name}", upgrade):
            return False
    deployed.kubectl("delete", "--cascade=foreground", "-k", current)
    return True


def play(cluster: Cluster, commit: str) -> bool:
    """Returns whether all responses were right. Otherwise the pods stay, for their logs."""
    earlier, archives = images.make_earlier(FOLDER, commit)
    for node in cluster.nodes.values():
        for archive in archives:
            node.load(archive)
    deployed = Deployed(cluster)
    return all([_upgrade_pods_and_routers(deployed, earlier), _upgrade_chart(deployed, earlier)])
