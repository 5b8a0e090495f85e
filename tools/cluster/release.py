"""An earlier commit is upgraded to this working tree by the steps of docs/reference/changelog.md, under load.

Each side brings its own code, chart and manifests. The engines are paced, and clients retry nothing.
"""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path

import handover
import images
import yaml
from deployed import CHART, RELEASES, ROLLOUT_TIMEOUT_S, VALUES, Deployed, Streams
from images import EARLIER, EARLIER_DROP_IN, ROOT, manifest_tag
from siblings import MANIFEST, NAME, pace, wait_for
from whole_cluster import FOLDER, Cluster

RELEASE = "tiny"
CLIENTS = ("--streams=20", "--longest=200")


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
    def install(chart: Path, tag: str) -> None:
        paced = f"--set-json=groups.extraEnv={json.dumps([pace(handover.SLOWDOWN)])}"
        values = VALUES / RELEASES[RELEASE]
        deployed.helm("upgrade", "--install", RELEASE, chart, "-f", values, paced, f"--set=image.tag={tag}")

    deployed.remove(RELEASE)
    install(earlier / CHART.relative_to(ROOT), EARLIER)
    deployed.wait()
    clients = deployed.streams(RELEASE, RELEASE, "chart-streams", CLIENTS)
    if not _upgrade(deployed, "the chart", clients, f"app={RELEASE}", lambda: install(CHART, manifest_tag())):
        return False
    deployed.helm("test", RELEASE)
    deployed.remove(RELEASE)
    return True


def _upgrade_pods_and_routers(deployed: Deployed, earlier: Path) -> bool:
    """The routers go first, because only new ones send the key that new pods require."""

    def apply(folder: Path, router_tag: str, pod_tag: str, prefix: str = "") -> None:
        objects = handover.adapt(deployed.kubectl("kustomize", folder), router_tag, pod_tag)
        chosen = [each for (_, name), each in objects.items() if name.startswith(prefix)]
        deployed.kubectl("apply", "-f", "-", given=yaml.safe_dump_all(chosen))

    current = MANIFEST.parent
    apply(earlier / current.relative_to(ROOT), EARLIER, EARLIER_DROP_IN)
    deployed.wait()
    for name in (handover.ROUTER, NAME):
        clients = deployed.streams(handover.ROUTER, NAME, "router-streams", CLIENTS)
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
