"""The Kubernetes manifests agree with each other and with our command line. No cluster is needed."""

from __future__ import annotations

import importlib.util
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from kevlar_testing import warm
from sglang_cpu import torchvision_shim
from sglang_kevlar import launch_router
from sglang_kevlar.cluster.multinode import launch
from sglang_kevlar.config import keys
from sglang_kevlar.config.api_keys import KEY_ENVIRONMENTS
from sglang_kevlar.runtime.launcher.main import STOP_TIMEOUT_S

PROGRAMS = Path(__file__).with_name("programs")
DIRECTORY = Path(__file__).parents[2] / "docker/kubernetes"
Manifest = dict[str, Any]
MANIFESTS: list[Manifest] = [
    manifest for path in sorted(DIRECTORY.glob("*.yaml")) for manifest in yaml.safe_load_all(path.read_text())
]
WORKLOADS = {m["metadata"]["name"]: m for m in MANIFESTS if m["kind"] in ("StatefulSet", "Deployment")}
FRONTENDS, GROUPS = WORKLOADS["kevlar-frontend"], WORKLOADS["kevlar-group"]


def identity(manifest: Manifest) -> str:
    return f"{manifest['kind']}/{manifest['metadata']['name']}"


def container(workload: Manifest) -> Manifest:
    (only,) = workload["spec"]["template"]["spec"]["containers"]
    return only


def flags(workload: Manifest) -> dict[str, str]:
    return dict(argument.removeprefix("--").partition("=")[::2] for argument in container(workload)["args"])


def labels(workload: Manifest) -> dict[str, str]:
    return workload["spec"]["template"]["metadata"]["labels"]


def selected(selector: dict[str, str]) -> list[Manifest]:
    return [w for w in WORKLOADS.values() if selector.items() <= labels(w).items()]


def all_frontends(port: str) -> str:
    """Return the address that resolves to all frontend pods: the StatefulSet's headless service."""
    number = next(p["containerPort"] for p in container(FRONTENDS)["ports"] if p["name"] == port)
    return f"{FRONTENDS['spec']['serviceName']}:{number}"


# ---- our command line


def documented_flags(module: str) -> set[str]:
    """Those in the module's help, and in the help to which it refers for SGLang's flags."""
    done = warm.program(PROGRAMS / "run_module.py", module, "--help-all")
    assert done.returncode == 0, done.stderr[-1000:]
    own = set(re.findall(r"(?<![\w-])--([a-z0-9-]+)", done.stdout))
    return own.union(*map(documented_flags, re.findall(r"For SGLang's flags: python -m (\S+)", done.stdout)))


@pytest.mark.parametrize("workload", WORKLOADS.values(), ids=WORKLOADS)
def test_manifests_use_only_valid_flags(workload: Manifest) -> None:
    python, m, module = container(workload)["command"]
    assert (python, m) == ("python", "-m")
    assert importlib.util.find_spec(module) is not None, f"the manifest runs {module}, which does not exist"
    assert flags(workload).keys() <= documented_flags(module)


def test_groups_join_and_probe_every_frontend() -> None:
    assert flags(GROUPS)["join"] == all_frontends("cluster")
    probe = container(GROUPS)["readinessProbe"]["exec"]["command"]
    assert re.findall(r"http://([^,\s]+)", probe[-1]) == [all_frontends("http")]
    assert "$(" not in " ".join(probe), "the kubelet expands this in args only"
    module = re.search(r"python -m (\S+)", probe[-1])
    assert module is not None and importlib.util.find_spec(module[1]) is not None


def test_each_frontend_knows_all_its_peers() -> None:
    assert flags(FRONTENDS)["peers"] == all_frontends("cluster")
    assert flags(FRONTENDS)["frontend-name"] == "$(POD_NAME)"


def test_frontends_listen_on_their_declared_ports() -> None:
    ports = {port["name"]: port["containerPort"] for port in container(FRONTENDS)["ports"]}
    assert flags(FRONTENDS)["port"] == str(ports["http"])
    assert flags(FRONTENDS)["listen"] == f"0.0.0.0:{ports['cluster']}"
    assert flags(FRONTENDS)["worker-groups"] == "0"


@pytest.mark.parametrize("workload", WORKLOADS.values(), ids=WORKLOADS)
def test_variables_used_in_arguments_are_defined(workload: Manifest) -> None:
    defined = {variable["name"] for variable in container(workload)["env"]}
    assert set(re.findall(r"\$\((\w+)\)", " ".join(container(workload)["args"]))) <= defined
    assert keys.ENVIRONMENT in defined, "addresses beyond this host need the key"


@pytest.mark.parametrize("workload", WORKLOADS.values(), ids=WORKLOADS)
def test_the_grace_period_allows_a_drain(workload: Manifest) -> None:
    grace = workload["spec"]["template"]["spec"]["terminationGracePeriodSeconds"]
    before = container(workload).get("lifecycle", {}).get("preStop", {}).get("exec", {}).get("command", ["sleep", "0"])
    drain = float(flags(workload)["drain-timeout"])
    # A frontend pod has no local groups to stop.
    assert grace > float(before[1]) + drain + (10 if workload is FRONTENDS else STOP_TIMEOUT_S)


@pytest.mark.parametrize("workload", WORKLOADS.values(), ids=WORKLOADS)
def test_pods_run_unprivileged_as_the_image_user(workload: Manifest) -> None:
    dockerfile = (DIRECTORY.parent / "Dockerfile").read_text()
    (user,) = re.findall(r"^USER (\d+):0$", dockerfile, re.MULTILINE)
    pod = workload["spec"]["template"]["spec"]["securityContext"]
    assert pod["runAsNonRoot"] and pod["runAsUser"] == int(user)
    own = container(workload)["securityContext"]
    assert own["allowPrivilegeEscalation"] is False and own["capabilities"] == {"drop": ["ALL"]}


def test_no_probe_kills_a_frontend_that_has_no_groups() -> None:
    assert "livenessProbe" not in container(FRONTENDS)
    headless = next(m for m in MANIFESTS if m["metadata"]["name"] == FRONTENDS["spec"]["serviceName"])
    assert headless["spec"]["clusterIP"] == "None" and headless["spec"]["publishNotReadyAddresses"]
    assert FRONTENDS["spec"]["podManagementPolicy"] == "Parallel"


def test_the_frontend_readiness_probe_does_not_depend_on_groups() -> None:
    torchvision_shim.install()
    pytest.importorskip("sglang")
    from sglang_kevlar.http_common.probe_paths import FRONTEND_READY

    assert container(FRONTENDS)["readinessProbe"]["httpGet"] == {"path": FRONTEND_READY, "port": "http"}


def test_a_node_can_be_drained_of_pods_that_are_not_ready() -> None:
    budgets = [manifest for manifest in MANIFESTS if manifest["kind"] == "PodDisruptionBudget"]
    assert {budget["metadata"]["name"] for budget in budgets} == WORKLOADS.keys()
    assert {budget["spec"].get("unhealthyPodEvictionPolicy") for budget in budgets} == {"AlwaysAllow"}


# ---- consistency between the manifests


@pytest.mark.parametrize("manifest", MANIFESTS, ids=identity)
def test_selectors_match_the_intended_pods(manifest: Manifest) -> None:
    spec = manifest["spec"]
    if manifest["kind"] == "Service":
        (workload,) = selected(spec["selector"])
        names = {port["name"] for port in container(workload)["ports"]}
        assert {port["targetPort"] for port in spec["ports"]} <= names
        return
    selector = spec.get("selector") or spec["podSelector"]
    assert [w["metadata"]["name"] for w in selected(selector["matchLabels"])] == [manifest["metadata"]["name"]]


@pytest.mark.parametrize("workload", WORKLOADS.values(), ids=WORKLOADS)
def test_volumes_and_probes_are_defined(workload: Manifest) -> None:
    pod = workload["spec"]["template"]["spec"]
    mounts = {mount["name"]: mount["mountPath"] for mount in container(workload)["volumeMounts"]}
    assert {volume["name"] for volume in pod["volumes"]} == set(mounts)
    assert mounts["shm"] == "/dev/shm", "the default is 64 MiB"
    assert "readinessProbe" in container(workload), "a rollout would take the next before this one serves"


def containers_in(value: Any) -> Iterator[Manifest]:
    if isinstance(value, dict):
        yield from value.get("containers", ())
        for each in value.values():
            yield from containers_in(each)


@pytest.mark.parametrize(
    "name",
    [
        "frontends.yaml",
        "router/router.yaml",
        "several-nodes/leader-worker-set.yaml",
        "siblings/deployment.yaml",
        "siblings/pods.yaml",
        "siblings/router.yaml",
    ],
)
def test_a_pod_that_serves_http_does_not_start_without_an_admin_key(name: str) -> None:
    (http,) = (each for found in yaml.safe_load_all((DIRECTORY / name).read_text()) for each in containers_in(found))
    (key,) = (variable for variable in http["env"] if variable["name"] == KEY_ENVIRONMENTS["admin_api_key"])
    assert not key["valueFrom"]["secretKeyRef"].get("optional")
    assert not [argument for argument in http["args"] if "key" in argument.lower()]


# ---- multi-node and router manifests


def test_the_multi_node_manifest_uses_only_valid_flags(monkeypatch: pytest.MonkeyPatch) -> None:
    manifests = yaml.safe_load_all((DIRECTORY / "several-nodes/leader-worker-set.yaml").read_text())
    nodes = next(manifest for manifest in manifests if manifest["kind"] == "LeaderWorkerSet")
    template = nodes["spec"]["leaderWorkerTemplate"]
    (node,) = template["workerTemplate"]["spec"]["containers"]
    assert node["env"][0]["name"] == keys.ENVIRONMENT
    monkeypatch.setenv(keys.ENVIRONMENT, keys.generate())
    # What the controller sets in each pod.
    pod = {"LWS_GROUP_SIZE": str(template["size"]), "LWS_WORKER_INDEX": "1", "LWS_LEADER_ADDRESS": "kevlar-nodes-0"}
    args = [re.sub(r"\$\((\w+)\)", lambda name: pod[name[1]], argument) for argument in node["args"]]
    place, rest = launch.split(args)
    assert place is not None and (place.count, place.rank, place.head) == (2, 1, "kevlar-nodes-0:20000")
    [(_, command)] = launch.launches(place, rest)
    assert "--tp-size=16" in command
    grace = template["workerTemplate"]["spec"]["terminationGracePeriodSeconds"]
    assert grace > float(dict(each.partition("=")[::2] for each in args)["--drain-timeout"]) + STOP_TIMEOUT_S


def test_the_router_uses_valid_flags_and_may_watch_pods(capsys: pytest.CaptureFixture[str]) -> None:
    found = {m["kind"]: m for m in yaml.safe_load_all((DIRECTORY / "router/router.yaml").read_text())}
    assert launch_router.run(["--check", *container(found["Deployment"])["args"]]) == 0
    assert "--selector" in capsys.readouterr().out.partition("different:")[0]
    (rule,) = found["Role"]["rules"]
    assert rule["resources"] == ["pods"] and {"list", "watch"} <= {*rule["verbs"]}
    assert found["Service"]["spec"]["selector"] == labels(found["Deployment"])


def test_the_router_fits_a_small_pod_and_all_its_flags_apply_in_relay_mode(capsys: pytest.CaptureFixture[str]) -> None:
    found = {m["kind"]: m for m in yaml.safe_load_all((DIRECTORY / "router/router.yaml").read_text())}
    router = container(found["Deployment"])
    assert launch_router.run(["--check", "--router-mode=relay", *router["args"]]) == 0
    assert "no effect in relay mode" not in capsys.readouterr().out
    assert router["image"].endswith("-router") and router["securityContext"]["readOnlyRootFilesystem"]
    assert router["resources"]["requests"] == {"cpu": "1", "memory": "256Mi"}
    assert found["PodDisruptionBudget"]["spec"]["selector"]["matchLabels"] == labels(found["Deployment"])
