"""Run this working tree in a real Kubernetes cluster on this machine, and test it with failure scenarios.

    tools/cluster/install.sh                         install the prerequisites, once
    .venv/bin/python tools/cluster try               run all scenarios, each with 50 streams that must survive
    .venv/bin/python tools/cluster try upgrade cut   run some scenarios; uses a temporary cluster if none is up
    .venv/bin/python tools/cluster try probes        restart drop-in pods under the probes of public manifests
    .venv/bin/python tools/cluster try siblings      kill ranks of pods that cover for each other; scale and update them
    .venv/bin/python tools/cluster try handover      delete, evict and update the chart's siblings behind routers
    .venv/bin/python tools/cluster try --since REF   upgrade the chart, and such pods and routers, from that commit
    .venv/bin/python tools/cluster up                start a cluster; then apply, kubectl, helm, node, down
    .venv/bin/python tools/cluster check -f FILE     validate a manifest with an API server; needs no root or cluster

Nodes are network namespaces of this machine, with kubelets and containerd. All files are below $KEVLAR_CLUSTER, by
default /var/tmp/kevlar-cluster.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
from pathlib import Path

import handover
import nodes
import release
import scenarios
import siblings
from control_plane import check
from deployed import MANIFESTS, Deployed
from images import manifest_tag
from whole_cluster import Cluster

PASSED_ON = ("kubectl", "helm", "check")
#: the scenarios of probe_sets.py, siblings.py and handover.py, which bring their own pods and clients
PROBES, SIBLINGS, HANDOVER = "probes", "siblings", "handover"
SCENARIOS = [PROBES, SIBLINGS, HANDOVER, *scenarios.ALL]


def _parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    commands = parser.add_subparsers(dest="command", required=True)
    for name in ("try", "up"):
        command = commands.add_parser(name)
        command.add_argument("--nodes", type=int, default=3)
        command.add_argument("--image", type=Path, metavar="ARCHIVE", help="run this built image (docker-archive)")
        if name == "try":
            command.add_argument("scenarios", nargs="*", help=f"default: all of {', '.join(SCENARIOS)}")
            command.add_argument("--deletions", type=int, default=30, help=f"how many pods `{HANDOVER}` deletes")
            command.add_argument("--since", metavar="REF", help="upgrade from this commit; runs no scenario by default")
    command = commands.add_parser("apply")
    command.add_argument("manifests", choices=sorted(folder.name for folder in MANIFESTS.iterdir()))
    for name in PASSED_ON:
        commands.add_parser(
            name, add_help=False, help=f"takes the arguments of {'helm' if name == 'helm' else 'kubectl'}"
        )
    command = commands.add_parser("node")
    command.add_argument("node", help="the node's name, such as n2")
    command.add_argument(
        "to",
        choices=["on", "off", "cut", "join"],
        help="power the node on or off, or disconnect or reconnect its network",
    )
    commands.add_parser("down")
    return parser.parse_args(sys.argv[1:2] if sys.argv[1:2] and sys.argv[1] in PASSED_ON else None)


def _try(cluster: Cluster, args: argparse.Namespace) -> int:
    names = args.scenarios or ([] if args.since else SCENARIOS)
    if unknown := set(names).difference(SCENARIOS):
        raise SystemExit(f"error: unknown scenario {', '.join(sorted(unknown))}; choose from {', '.join(SCENARIOS)}")
    alone = not cluster.runs
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    try:
        if alone:
            cluster.up(args.nodes, manifest_tag(), args.image)
        Deployed(cluster).prepare()
        probe_sets = [*nodes.inside("cp"), sys.executable, str(Path(__file__).with_name("probe_sets.py"))]
        has_passed = PROBES not in names or subprocess.run(probe_sets).returncode == 0
        has_passed &= SIBLINGS not in names or siblings.play(cluster)
        has_passed &= HANDOVER not in names or handover.play(cluster, args.deletions)
        has_passed &= not args.since or release.play(cluster, args.since)
        has_passed &= scenarios.play(cluster, [name for name in names if name in scenarios.ALL])
        return 0 if has_passed else 1
    finally:
        if alone and cluster.runs:
            cluster.down()


def main() -> int:
    args, cluster = _parse(), Cluster()
    if args.command == "try":
        return _try(cluster, args)
    if args.command == "check":
        return check(sys.argv[2:])
    if args.command == "up":
        cluster.up(args.nodes, manifest_tag(), args.image)
        Deployed(cluster).prepare()
        print(cluster.kubectl("get", "nodes", "-o", "wide"))
    elif not cluster.runs:
        raise SystemExit("error: there is no cluster; start one with `up`")
    elif args.command in ("kubectl", "helm"):
        line = [*cluster.plane.client_line(args.command), *sys.argv[2:]]
        os.execvp(line[0], line)
    elif args.command == "apply":
        Deployed(cluster).apply(args.manifests)
    elif args.command == "node":
        if args.node not in cluster.nodes:
            raise SystemExit(f"error: unknown node {args.node}; choose from {', '.join(cluster.nodes)}")
        node = cluster.nodes[args.node]
        if args.to in ("cut", "join"):
            node.plug("down" if args.to == "cut" else "up")
        elif args.to == "off":
            node.stop()
        else:
            cluster.turn_on(node)
    else:
        cluster.down()
    return 0


if __name__ == "__main__":
    sys.exit(main())
