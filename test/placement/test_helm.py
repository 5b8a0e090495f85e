"""The Helm chart, rendered by Helm and installed into an API server without nodes. test_cluster.py runs its pods."""

from __future__ import annotations

import base64
import json
import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
import yaml

from kevlar_testing.paths import REPOSITORY
from kevlar_testing.waiting import eventually
from render_manifests import (
    CHART,
    COPIED,
    HELM,
    MANIFESTS,
    ROUTER,
    SERVER,
    SOURCES,
    TOOLS,
    HelmError,
    helm_template,
    render,
)
from sglang_kevlar import launch_router
from sglang_kevlar.config import cli, keys
from sglang_kevlar.config.api_keys import KEY_ENVIRONMENTS
from sglang_kevlar.config.plan import EXIT_CONFIG
from sglang_kevlar.siblings.locations import Location, assign_holders

pytestmark = [
    pytest.mark.gate,
    pytest.mark.skipif(
        HELM is None or not (TOOLS / "kube-apiserver").exists(),
        reason="no Helm or Kubernetes: tools/cluster/install.sh api",
    ),
]

Manifest = dict[str, Any]
#: Runs helm or kubectl against the API server, and returns all its output.
Client = Callable[..., str]
ALL_OPTIONS = Path(__file__).with_name("helm_all_options.yaml")
REQUIRED = {"image": {"tag": "test"}, "auth": {"existingSecret": "keys"}}
AS_SERVER, AS_ROUTER = "model.path=org/model", "mode=router,router.workers.selector.app=sglang"
AS_SIBLINGS = "mode=siblings,model.path=org/model"
all_modes = pytest.mark.parametrize("mode", [AS_SERVER, AS_ROUTER, AS_SIBLINGS], ids=["server", "router", "siblings"])


def by_name(text: str) -> dict[str, Manifest]:
    return {f"{each['kind']}/{each['metadata']['name']}": each for each in yaml.safe_load_all(text) if each}


def objects(*settings: str, values: Manifest = REQUIRED, chart: Path = CHART) -> dict[str, Manifest]:
    return by_name(helm_template(values, *(f"--set={each}" for each in settings), release="chat", chart=chart))


def pod_spec(workload: Manifest) -> Manifest:
    return workload["spec"].get("template", workload)["spec"]


def container(workload: Manifest) -> Manifest:
    return pod_spec(workload)["containers"][0]


def environment(workload: Manifest) -> dict[str, str | None]:
    variables = {variable["name"]: variable.get("value") for variable in container(workload)["env"]}
    assert len(variables) == len(container(workload)["env"]), "server-side apply refuses a repeated name"
    return variables


@pytest.mark.parametrize("name", SOURCES)
def test_the_plain_manifest_is_up_to_date(name: str) -> None:
    assert (MANIFESTS / name).read_text() == render(name), "edit docker/helm, and run scripts/render_manifests.py"


@pytest.mark.parametrize("name", COPIED)
def test_the_charts_copy_is_up_to_date(name: str) -> None:
    assert (CHART / name).read_text() == (REPOSITORY / "docker" / name).read_text(), "run scripts/render_manifests.py"


def test_the_token_mode_overlay_equals_the_charts_token_mode() -> None:
    overlay = subprocess.check_output([TOOLS / "kubectl", "kustomize", MANIFESTS / "router-token-mode"], text=True)
    chart = helm_template(ROUTER | {"image": SERVER["image"]}, "--set=router.mode=token", "-s=templates/router.yaml")
    assert by_name(overlay) == by_name(chart)


@pytest.mark.parametrize(
    ("setting", "message"),
    [
        ("model.path=", "model.path is required"),
        ("image.tag=", "image.tag is required"),
        ("image.tag=v1-router", "router image, which has no SGLang"),
        ("image.repository=kevlar:v1", "image.repository"),
        ("auth.existingSecret=", "auth.existingSecret is required without a connection"),
        ("groups.replica=3", "replica'? (is )?not allowed"),
        ("frontend.replicas=17", "frontend.replicas"),
        ("mode=relay", "must be one of"),
        ("fullnameOverride=qwen2.5", "lowercase letters, digits and hyphens"),
        (f"fullnameOverride={'a' * 41}", "at most 40"),
        ("model.tpSize=2,model.ppSize=2,groups.gpus=2", "needs 4 GPUs"),
        (r"groups.resources.limits.nvidia\.com/gpu=2", "Set groups.gpus"),
        ("groups.resources.requests.memory=1.5Gi,groups.resources.limits.memory=1600M", "exceeds its limit of 1600M"),
        ("frontend.resources.requests.memory=9GB", "9GB is not a quantity"),
        ("groups.podSpec.containers[0].name=groups", 'without an image. .* is named "group"'),
        ("frontend.podSpec.containers[0].name=frontend,frontend.podSpec.containers[0].command=null", "entrypoint"),
        ("groups.maxUnavailable=0", "both 0"),
        ("groups.autoscaling.enabled=true", "Set monitoring.serviceMonitor.enabled"),
        ("groups.autoscaling.enabled=true,groups.autoscaling.minReplicas=9", "exceeds maxReplicas"),
        ("model.args={--tp=2}", "model.args must not contain --tp. Set model.tpSize"),
        ("model.args={--dtype half}", "Write --dtype=VALUE"),
        ("frontend.extraArgs={--api-key=secret}", r"frontend.extraArgs must not contain --api-key\. "),
        ("groups.podLabels.app=mine", "groups.podLabels"),
        ("ingress.enabled=true", "ingress.host is required"),
        ("router.workers.selector.app=sglang", "Set mode=router"),
        ("mode=router", "exactly one of"),
        ("mode=router,router.workers.prefillSelector.app=p", "exactly one of"),
        (f"{AS_ROUTER},router.workers.urls={{http://a}}", "exactly one of"),
        (AS_ROUTER, "no effect on a router"),
        ("mode=siblings,groups.replicas=1", "no sibling"),
        ("mode=siblings,frontend.extraArgs={--hold-timeout=9}", "Set groups.extraArgs"),
        ("mode=siblings,router.workers.namespace=other", "the chart's own pods"),
        ("mode=siblings,router.mode=token,router.imageTag=v1-router", "needs router.mode=relay"),
    ],
)
def test_a_wrong_value_is_rejected_with_its_cause(setting: str, message: str) -> None:
    with pytest.raises(HelmError, match=message):
        objects(AS_SERVER, setting)


@all_modes
def test_an_existing_secret_supplies_all_keys_and_none_is_optional(mode: str) -> None:
    found = objects(mode)
    assert "Secret" not in {each["kind"] for each in found.values()}
    http = container(found.get("StatefulSet/chat-frontend") or found["Deployment/chat-router"])
    sources = {variable["name"]: variable["valueFrom"].get("secretKeyRef") for variable in http["env"]}
    assert sources["SGLANG_KEVLAR_ADMIN_API_KEY"] == {"name": "keys", "key": "admin-key"}
    assert sources["SGLANG_KEVLAR_API_KEY"] == {"name": "keys", "key": "api-key"}


@pytest.mark.parametrize(
    "mode",
    [AS_SERVER, f"{AS_ROUTER},router.workers.apiKey.name=own", AS_SIBLINGS],
    ids=["server", "router", "siblings"],
)
def test_keys_are_in_variables_that_we_read_and_on_no_command_line(mode: str) -> None:
    for workload in objects(mode).values():
        if workload["kind"] in ("StatefulSet", "Deployment"):
            own = container(workload)
            secrets = {variable["name"] for variable in own["env"] if "secretKeyRef" in variable.get("valueFrom", {})}
            assert secrets and secrets <= {keys.ENVIRONMENT, *KEY_ENVIRONMENTS.values()}
            assert secrets.isdisjoint(re.findall(r"\$\((\w+)\)", " ".join([*own["command"], *own["args"]])))


def run_checked(settings: str, **variables: str) -> subprocess.CompletedProcess[str]:
    """Run the command of the pod that serves HTTP, which ``podSpec`` has replaced by one that prints its arguments."""
    own = {name: {"podSpec": {"containers": [{"name": name, "command": ["echo"]}]}} for name in ("frontend", "router")}
    found = objects(settings, values=REQUIRED | own)
    http = container(found.get("StatefulSet/chat-frontend") or found["Deployment/chat-router"])
    variables = {"PATH": f"{Path(sys.executable).parent}:{os.defpath}", **variables}
    return subprocess.run([*http["command"], *http["args"]], env=variables, capture_output=True, text=True, timeout=120)


@pytest.mark.parametrize(
    ("settings", "has_key"),
    [
        (AS_SERVER, True),
        (AS_ROUTER, True),
        (f"{AS_ROUTER},auth.requireApiKey=false,router.workers.apiKey.name=own", True),
        (f"{AS_SERVER},auth.requireApiKey=false", False),
    ],
)
def test_an_image_that_would_ignore_a_key_fails_and_says_why(settings: str, has_key: bool, tmp_path: Path) -> None:
    for package in ("sglang_kevlar", "sglang_kevlar/config"):
        (tmp_path / package).mkdir()
        (tmp_path / package / "__init__.py").touch()
    old = run_checked(settings, PYTHONPATH=str(tmp_path))
    if has_key:
        assert (old.returncode, old.stdout) == (EXIT_CONFIG, "") and "Set image.tag" in old.stderr
    else:
        assert old.returncode == 0
    current = run_checked(settings)
    assert current.returncode == 0 and "--host=0.0.0.0" in current.stdout, current.stderr


def test_an_empty_api_key_fails_and_says_why() -> None:
    done = run_checked(AS_SERVER, SGLANG_KEVLAR_API_KEY="\n")
    assert (done.returncode, done.stdout) == (EXIT_CONFIG, "") and "api-key is empty" in done.stderr


@pytest.mark.parametrize(("gpus", "limit"), [("auto", "6"), ("8", "8"), ("0", None)])
def test_groups_get_the_models_flags_and_gpus(gpus: str, limit: str | None) -> None:
    quoted = '--json-model-override-args={"a": "b #c"}'
    values = REQUIRED | {"model": {"tpSize": 2, "ppSize": 3, "args": [quoted]}}
    found = objects(AS_SERVER, f"groups.gpus={gpus}", values=values)
    for name in ("StatefulSet/chat-frontend", "Deployment/chat-group"):
        assert {"--model-path=org/model", "--tp-size=2", "--pp-size=3", quoted} <= set(container(found[name])["args"])
    assert container(found["Deployment/chat-group"])["resources"]["limits"].get("nvidia.com/gpu") == limit


@pytest.mark.parametrize(
    ("setting", "devices"),
    [
        ("groups.gpus=auto", ["--device=cuda"]),
        ("groups.gpuResource=nvidia.com/mig-3g.40gb", ["--device=cuda"]),
        ("groups.gpuResource=gpu.intel.com/xe", []),
        ("groups.gpuResource=", ["--device=cuda"]),
        ("groups.gpus=0", []),
        ("model.args={--device=cpu}", ["--device=cpu"]),
        ("groups.extraArgs={--device,cpu}", ["--device"]),
        ("frontend.extraArgs={--device=cpu}", []),
    ],
)
def test_a_group_with_gpus_requires_cuda_unless_the_values_give_a_device(setting: str, devices: list[str]) -> None:
    arguments = container(objects(AS_SERVER, setting)["Deployment/chat-group"])["args"]
    assert [each for each in arguments if each.startswith("--device")] == devices


@pytest.mark.parametrize(
    ("settings", "requests", "limits"),
    [
        ("", "cpu=8 memory=64Gi", "memory=64Gi gpu=1"),
        ("model.tpSize=8", "cpu=32 memory=256Gi", "memory=512Gi gpu=8"),
        ("model.tpSize=8,groups.gpuResource=", "cpu=32 memory=256Gi", "memory=512Gi"),
        ("model.tpSize=8,groups.gpus=0", "cpu=8 memory=64Gi", "memory=64Gi"),
        ("@requests.memory=256Gi", "cpu=8 memory=256Gi", "memory=256Gi gpu=1"),
        ("@requests.memory=65G", "cpu=8 memory=65G", "memory=64Gi gpu=1"),
        ("@limits.memory=0.05Ti,@limits.cpu=500m", "cpu=500m memory=0.05Ti", "cpu=500m memory=0.05Ti gpu=1"),
        ("@requests.cpu=null,@limits=null", "memory=64Gi", "gpu=1"),
        ("model.path=a/b,model.tpSize=2", "cpu=8 ephemeral-storage=40Gi memory=64Gi", "memory=128Gi gpu=2"),
        ("model.path=a/b,model.cacheClaim=cache", "cpu=8 memory=64Gi", "memory=64Gi gpu=1"),
    ],
)
def test_resources_follow_the_gpus_and_yield_to_given_values(settings: str, requests: str, limits: str) -> None:
    found = objects("model.path=/models/model", settings.replace("@", "groups.resources."))
    resources = container(found["Deployment/chat-group"])["resources"]
    assert {
        kind: " ".join(f"{name.removeprefix('nvidia.com/')}={value}" for name, value in entries.items())
        for kind, entries in resources.items()
    } == {"requests": requests, "limits": limits}


@pytest.mark.parametrize(
    ("setting", "fs_group"),
    [("", 1000), ("podSecurityContext.fsGroup=7", 7), ("podSecurityContext.runAsUser=null", None)],
)
def test_pods_can_write_to_the_cache_claim(setting: str, fs_group: int | None) -> None:
    found = objects(AS_SERVER, "model.cacheClaim=cache", setting)
    for name in ("StatefulSet/chat-frontend", "Deployment/chat-group"):
        assert pod_spec(found[name])["securityContext"].get("fsGroup") == fs_group


def test_kernels_are_compiled_on_the_pods_disk_unless_the_values_name_a_folder() -> None:
    def caches(*given: str) -> dict[str, str | None]:
        values = REQUIRED | {"groups": {"extraEnv": [{"name": name, "value": "/own"} for name in given]}}
        variables = environment(objects(AS_SERVER, "model.cacheClaim=cache", values=values)["Deployment/chat-group"])
        return {name: value for name, value in variables.items() if name.endswith("CACHE_DIR")}

    assert caches() == {"SGLANG_CACHE_DIR": "/compiled-kernels", "SGLANG_JIT_CACHE_DIR": "/compiled-kernels/jit"}
    group = objects(AS_SERVER, "model.cacheClaim=cache")["Deployment/chat-group"]
    assert {"name": "compiled-kernels", "emptyDir": {}} in pod_spec(group)["volumes"]
    assert {"name": "compiled-kernels", "mountPath": "/compiled-kernels"} in container(group)["volumeMounts"]
    _, _, script, _, *arguments = container(group)["command"]
    assert script == (CHART / "files/kernel-cache.sh").read_text() and "$$" not in script  # Kubernetes would make it $
    assert arguments[:3] == ["/cache/kernels", "/cache/kernels/snapshots/chat", "python"]
    assert caches("TRITON_CACHE_DIR")["TRITON_CACHE_DIR"] == "/own"
    assert caches("SGLANG_CACHE_DIR") == {"SGLANG_CACHE_DIR": "/own"}


@pytest.mark.parametrize("level", ["podSecurityContext", "securityContext"])
def test_every_pod_may_run_as_root(level: str) -> None:
    found = objects(AS_SERVER, f"{level}.runAsUser=0")
    for name in ("StatefulSet/chat-frontend", "Deployment/chat-group", "Pod/chat-test"):
        effective = pod_spec(found[name])["securityContext"] | container(found[name])["securityContext"]
        assert (effective["runAsUser"], effective["runAsNonRoot"]) == (0, False)


def test_a_privileged_container_may_escalate_its_privileges() -> None:
    given = "groups.podSpec.containers[0].name=group,groups.podSpec.containers[0].securityContext.privileged=true"
    found = objects(AS_SERVER, given)
    assert "allowPrivilegeEscalation" not in container(found["Deployment/chat-group"])["securityContext"]
    assert container(found["StatefulSet/chat-frontend"])["securityContext"]["allowPrivilegeEscalation"] is False


def test_pod_spec_is_merged_over_the_pod_of_its_part_alone() -> None:
    own = {"securityContext": {"capabilities": {"add": ["IPC_LOCK"]}}, "env": [{"name": "POD_IP", "value": "10.0.0.1"}]}
    given = {
        "hostNetwork": True,
        "enableServiceLinks": None,
        "containers": [{"name": "agent", "image": "agent"}, {"name": "group", **own}],
        "volumes": [{"name": "shm", "hostPath": {"path": "/dev/shm"}}],
    }
    before, after = (objects(AS_SERVER, values=REQUIRED | {"groups": {"podSpec": each}}) for each in ({}, given))
    spec, group = pod_spec(before["Deployment/chat-group"]), container(before["Deployment/chat-group"])
    group["securityContext"]["capabilities"]["add"] = ["IPC_LOCK"]
    group["env"] = [own["env"][0] if variable["name"] == "POD_IP" else variable for variable in group["env"]]
    spec["containers"].append(given["containers"][0])
    spec.update(hostNetwork=True, dnsPolicy="ClusterFirstWithHostNet", volumes=given["volumes"])
    del spec["enableServiceLinks"]
    assert after == before


@pytest.mark.parametrize(
    ("part", "workload"),
    [
        ("frontend", "StatefulSet/chat-frontend"),
        ("groups", "Deployment/chat-group"),
        ("router", "Deployment/chat-router"),
    ],
)
def test_pod_options_reach_the_pod(part: str, workload: str) -> None:
    given = yaml.safe_load(ALL_OPTIONS.read_text())[part]
    found = objects(AS_ROUTER if part == "router" else AS_SERVER, values=REQUIRED | {part: given})[workload]
    metadata, pod = found["spec"]["template"]["metadata"], found["spec"]["template"]["spec"]
    assert metadata["labels"] == found["spec"]["selector"]["matchLabels"] | given["podLabels"]
    assert metadata["annotations"] == given["podAnnotations"]
    assert pod["affinity"].keys() == {"nodeAffinity", "podAntiAffinity"}
    assert pod["terminationGracePeriodSeconds"] > given["drainTimeoutSeconds"]
    fields = pod | container(found)
    assert pod["schedulerName"] == given["podSpec"]["schedulerName"]
    for name in ("nodeSelector", "priorityClassName", "runtimeClassName", "topologySpreadConstraints", "envFrom"):
        assert fields[name] == given[name]
    for name in ("tolerations", "initContainers", "extraArgs", "extraEnv", "extraVolumes", "extraVolumeMounts"):
        assert fields[re.sub("^extra(.)", lambda match: match[1].lower(), name)][-1:] == given[name]


@pytest.mark.parametrize(
    ("workers", "flags"),
    [
        ({"selector": {"a": "b", "c": "d"}}, "--selector a=b c=d"),
        ({"prefillSelector": {"a": "p"}, "decodeSelector": {"a": "d"}}, "--decode-selector=a=d --prefill-selector=a=p"),
        ({"urls": ["http://a:1", "http://b:1"], "apiKey": {"name": "own"}}, "http://a:1 http://b:1"),
    ],
)
def test_the_router_accepts_the_flags_for_each_source_of_workers(workers: Manifest, flags: str) -> None:
    found = objects("mode=router", values=REQUIRED | {"router": {"workers": workers}})
    arguments = container(found["Deployment/chat-router"])["args"]
    assert flags in " ".join(arguments)
    assert launch_router.run(["--check", *arguments]) == 0
    assert ("Role/chat-router" in found) == ("urls" not in workers)


def test_the_autoscaler_owns_the_replica_count_and_reads_only_its_release() -> None:
    found = objects(AS_SERVER, "groups.autoscaling.enabled=true,monitoring.serviceMonitor.enabled=true")
    scaler = found["ScaledObject/chat-group"]["spec"]
    assert "replicas" not in found[f"Deployment/{scaler['scaleTargetRef']['name']}"]["spec"]
    assert scaler["triggers"][0]["metadata"]["query"].count('{namespace="default",service="chat-frontend"}') == 2


@pytest.mark.parametrize("mode", [AS_SERVER, AS_ROUTER], ids=["server", "router"])
def test_the_packaged_chart_has_the_alerts_and_the_dashboard_and_scrapes_once(mode: str, tmp_path: Path) -> None:
    subprocess.run([HELM, "package", CHART, "-d", tmp_path], check=True, timeout=120)
    settings = [f"monitoring.{name}.enabled=true" for name in ("serviceMonitor", "prometheusRule", "dashboard")]
    found = objects(mode, *settings, chart=next(tmp_path.glob("*.tgz"))).values()
    kinds, originals = {each["kind"]: each for each in found}, REPOSITORY / "docker/monitoring"
    assert kinds["PrometheusRule"]["spec"] == yaml.safe_load((originals / "alerts.yml").read_text())
    (dashboard,) = kinds["ConfigMap"]["data"].values()
    assert json.loads(dashboard) == json.loads((originals / "dashboard.json").read_text())
    selector = kinds["ServiceMonitor"]["spec"]["selector"]["matchLabels"].items()
    assert sum(each["kind"] == "Service" and selector <= each["metadata"]["labels"].items() for each in found) == 1


# ---- siblings behind routers


def test_siblings_and_their_routers_find_each_other_and_are_scraped_and_budgeted() -> None:
    found = objects(AS_SIBLINGS, "monitoring.serviceMonitor.enabled=true", "networkPolicy.httpFrom[0].podSelector.a=b")
    pods, routers = found["Deployment/chat-llm"], found["Deployment/chat-router"]
    args, _ = cli.split_args(container(pods)["args"])
    (monitored,) = found["ServiceMonitor/chat-router"]["spec"]["selector"]["matchExpressions"]
    for workload, service in ((pods, args.siblings.removesuffix(":30000")), (routers, "chat-router")):
        labels = workload["spec"]["template"]["metadata"]["labels"]
        assert found[f"Service/{service}"]["spec"]["selector"] == labels
        assert found[f"Service/{service}"]["metadata"]["labels"]["app"] in monitored["values"]
        assert found[f"PodDisruptionBudget/{workload['metadata']['name']}"]["spec"]["selector"]["matchLabels"] == labels
        assert "--enable-metrics" in container(workload)["args"]
        assert "memory" in container(workload)["resources"]["requests"]
        assert {"SGLANG_KEVLAR_API_KEY", "SGLANG_KEVLAR_ADMIN_API_KEY"} <= environment(workload).keys()
    assert keys.ENVIRONMENT in environment(pods) and keys.ENVIRONMENT not in environment(routers)
    assert "--selector=app=chat-llm" in container(routers)["args"]
    assert launch_router.run(["--check", *container(routers)["args"]]) == 0
    assert pod_spec(pods)["automountServiceAccountToken"] is False and "serviceAccountName" not in pod_spec(pods)
    _, http = found["NetworkPolicy/chat-llm"]["spec"]["ingress"]
    assert {"podSelector": routers["spec"]["selector"]} in http["from"]


def test_routers_in_relay_mode_need_neither_the_siblings_image_nor_their_volumes() -> None:
    settings = f"model.existingClaim=weights,image.digest=sha256:{'0' * 64},router.imageTag=v1-router"
    found = objects(AS_SIBLINGS, settings)
    assert container(found["Deployment/chat-router"])["image"] == "sglang-kevlar:v1-router"
    assert container(found["Deployment/chat-llm"])["image"].startswith("sglang-kevlar:test@sha256:")
    assert "volumes" not in pod_spec(found["Deployment/chat-router"])


def test_siblings_that_return_to_sglang_are_probed_only_on_sglangs_routes() -> None:
    pod = container(objects(AS_SIBLINGS, "groups.extraArgs={--stock}")["Deployment/chat-llm"])
    assert {probe["httpGet"]["path"] for name, probe in pod.items() if name.endswith("Probe")} == {"/ready", "/health"}


def test_the_autoscaler_of_siblings_reads_the_routers_so_that_no_request_counts_twice() -> None:
    found = objects(AS_SIBLINGS, "groups.autoscaling.enabled=true,monitoring.serviceMonitor.enabled=true")
    scaler = found["ScaledObject/chat-llm"]["spec"]
    assert scaler["scaleTargetRef"] == {"name": "chat-llm"}
    assert scaler["triggers"][0]["metadata"]["query"].count('service="chat-router"') == 2


# ---- with an API server


@pytest.fixture(scope="module")
def api_server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Any]:
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(REPOSITORY / "tools/cluster")
        from control_plane import standalone_api_server
    with standalone_api_server(tmp_path_factory.mktemp("api-server")) as plane:
        yield plane


@pytest.fixture
def namespace(request: pytest.FixtureRequest) -> str:
    return "-".join(re.findall("[a-z]+", request.node.name)[-5:])


@pytest.fixture
def client(api_server: Any, namespace: str) -> Client:
    def run(program: str, *arguments: object) -> str:
        command = [*api_server.client_line(program), f"--namespace={namespace}", *map(str, arguments)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=300)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout + done.stderr

    return run


def install(client: Client, settings: str, *flags: object, release: str = "chat") -> str:
    settings = f"--set=image.tag=test,{settings}"
    return client("helm", "upgrade", "--install", "--create-namespace", release, CHART, settings, *flags)


def test_generated_keys_are_valid_and_survive_upgrades(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    def stored(release: str = "chat") -> dict[str, str]:
        return json.loads(client("kubectl", "get", "secret", f"{release}-keys", "-o=json"))["data"]

    install(client, AS_SERVER)
    first = stored()
    monkeypatch.setenv(keys.ENVIRONMENT, base64.b64decode(first["key"]).decode())
    assert keys.load(None) is not None
    install(client, f"{AS_SERVER},image.tag=next")
    assert stored() == first
    client("helm", "uninstall", "chat")
    install(client, AS_SERVER)
    assert stored() == first
    install(client, f"{AS_SERVER},auth.existingSecret=chat-keys")
    assert stored() == first
    install(client, AS_SERVER, release="other")
    assert len({*first.values(), *stored("other").values()}) == 6


@all_modes
def test_default_pods_meet_the_restricted_security_level(client: Client, namespace: str, mode: str) -> None:
    client("kubectl", "create", "namespace", namespace)
    client("kubectl", "label", "namespace", namespace, "pod-security.kubernetes.io/warn=restricted")
    assert "violate PodSecurity" not in install(client, mode)
    assert "violate PodSecurity" in install(client, f"{mode},podSecurityContext.runAsNonRoot=false")


@all_modes
def test_the_api_server_accepts_all_options(client: Client, mode: str) -> None:
    without_frontends = ["--set-json=frontend.extraArgs=[]"] if mode == AS_SIBLINGS else []
    assert "unknown field" not in install(client, mode, "-f", ALL_OPTIONS, *without_frontends)


def test_the_api_server_accepts_the_guides_values_for_a_gpu_cluster(client: Client, tmp_path: Path) -> None:
    guide = (REPOSITORY / "docs/guides/kubernetes.md").read_text()
    (values,) = re.findall(r"```yaml\n(groups:.*?)```", guide, re.DOTALL)
    (file := tmp_path / "values.yaml").write_text(values)
    settings = f"{AS_SIBLINGS},groups.resources.requests.memory=256Gi"
    assert "unknown field" not in install(client, settings, "-f", file)
    group = json.loads(client("kubectl", "get", "deployment", "chat-llm", "-o=json"))
    assert container(group)["resources"]["claims"] == [{"name": "gpus"}] and pod_spec(group)["resourceClaims"]


def test_the_router_may_watch_pods_in_the_workers_namespace(client: Client, namespace: str) -> None:
    client("kubectl", "create", "namespace", "workers")
    install(client, f"{AS_ROUTER},router.workers.namespace=workers")
    permissions = ("kubectl", "auth", "can-i", "--list", f"--as=system:serviceaccount:{namespace}:chat-router")
    assert "\npods " not in client(*permissions)
    assert "\npods " in client(*permissions, "--namespace=workers")


def test_an_upgrade_warns_only_if_it_removes_a_model_flag(client: Client) -> None:
    install(client, AS_SERVER + ",model.args={--dtype=half}")
    assert "rollout restart" not in install(client, AS_SERVER + ",model.args={--dtype=float32}")
    assert "still inherit --dtype " in install(client, AS_SERVER)


def test_the_scheduler_gives_each_sibling_a_kv_holder_on_another_node_of_its_zone(
    api_server: Any, client: Client, namespace: str
) -> None:
    """Three zones have two nodes each, with GPUs for several pods. The nodes have no kubelets."""
    capacity = {"cpu": "96", "memory": "1Ti", "ephemeral-storage": "1Ti", "pods": "100", "nvidia.com/gpu": "8"}
    created = []
    for name in ("a1", "a2", "b1", "b2", "c1", "c2"):
        labels = {"kubernetes.io/hostname": name, "topology.kubernetes.io/zone": name[0]}
        created.append({"kind": "Node", "metadata": {"name": name, "labels": labels}, "status": {"capacity": capacity}})
    deployment = objects(AS_SIBLINGS)["Deployment/chat-llm"]
    template = deployment["spec"]["template"]
    template["spec"]["tolerations"].append({"key": "node.kubernetes.io/not-ready", "operator": "Exists"})
    # Kubernetes spreads pods by default if a Service selects them.
    created += [objects(AS_SIBLINGS)["Service/chat-llm-siblings"] | {"metadata": {"name": "siblings"}}]
    created += [{"kind": "ServiceAccount", "metadata": {"name": "default"}}]
    for number in range(3):
        created.append({"kind": "Pod", **template, "metadata": template["metadata"] | {"name": f"pod-{number}"}})
    client("kubectl", "create", "namespace", namespace)
    manifests = yaml.safe_dump_all({"apiVersion": "v1", **each} for each in created)
    api_server.kubectl("create", f"--namespace={namespace}", "-f", "-", given=manifests)
    api_server.start_scheduler()

    def nodes() -> list[str]:
        return client("kubectl", "get", "pods", "-o=jsonpath={.items[*].spec.nodeName}").split()

    eventually(lambda: len(nodes()) == 3, 120)
    ring = [Location(node=node, zone=node[0]) for node in nodes()]
    holders = assign_holders(ring)
    assert len(holders) == 3 and all(ring[pod].node != ring[holder].node for pod, holder in holders.items()), ring
