"""The Dockerfiles and the Compose file agree with the rest of the repository. No image is built."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
import yaml

from sglang_kevlar.config import cli
from sglang_kevlar.config.api_keys import KEY_ENVIRONMENTS
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.config.support_matrix import known_fields, option
from sglang_kevlar.install_engine import pins
from sglang_kevlar.runtime.launcher.main import STOP_TIMEOUT_S
from sglang_kevlar.upstream.releases import SUPPORTED

REPOSITORY = Path(__file__).parents[2]
CUDA, CPU, ROUTER = (REPOSITORY / "docker" / name for name in ("Dockerfile", "Dockerfile.cpu", "Dockerfile.router"))
COMMON = re.compile(r"^# -- as in Dockerfile(?:\.cpu)? from here on\n(.*)", re.DOTALL | re.MULTILINE)


def common(dockerfile: Path) -> str:
    found = COMMON.search(dockerfile.read_text())
    assert found is not None, f"{dockerfile.name} has lost its line"
    return found[1]


def test_both_images_are_built_by_the_same_steps() -> None:
    assert common(CUDA) == common(CPU)
    assert "RUN /opt/sglang-kevlar/docker/install.sh /opt/sglang-kevlar\n" in common(CUDA)


def test_the_drop_in_target_only_sets_the_variable_and_is_not_the_default() -> None:
    installed, drop_in, server = re.split(r"^FROM ", re.sub(r"(?m)^#.*\n", "", common(CUDA)), flags=re.MULTILINE)
    assert not re.search(r"^(USER|WORKDIR|ENV|VOLUME|HEALTHCHECK) ", installed, re.MULTILINE)
    assert drop_in.split() == ["installed", "AS", "drop-in", "ENV", "SGLANG_KEVLAR_REPLACE=auto"]
    assert server.startswith("installed AS server\n") and "SGLANG_KEVLAR_REPLACE" not in server


@pytest.mark.parametrize(
    ("arguments", "kind"), [("", "cpu"), ("--target drop-in", "cpu-drop-in"), ("--target=drop-in", "cpu-drop-in")]
)
def test_each_target_of_the_cpu_image_has_its_own_tags(arguments: str, kind: str) -> None:
    command = [REPOSITORY / "docker/build_cpu.sh", *arguments.split()]
    environment = {"PATH": os.defpath, "BUILDER": "echo"}
    line = subprocess.run(command, env=environment, capture_output=True, text=True, check=True, timeout=60).stdout
    tags = re.findall(r"--tag (\S+)", line)
    assert len(tags) == 2 and all(tag.endswith(f"-{kind}") for tag in tags)


def test_images_contain_a_supported_sglang_release() -> None:
    pinned = pins.default_version()
    assert pinned in SUPPORTED
    assert f"ARG UPSTREAM={pinned}\nARG BASE=lmsysorg/sglang:v${{UPSTREAM}}\n" in CUDA.read_text()
    assert f"ARG UPSTREAM={pinned}\n" in CPU.read_text()


@pytest.mark.parametrize("text", [common(CUDA), ROUTER.read_text()], ids=["server", "router"])
def test_images_run_as_any_user_and_drain_on_stop(text: str) -> None:
    users = re.findall(r"^USER (.*)$", text, re.MULTILINE)
    assert users == ["1000:0"], "a number, by which Kubernetes sees that it is not root"
    assert "STOPSIGNAL SIGTERM" in text and "\nHEALTHCHECK " in text
    assert not re.search(r"^(ENTRYPOINT|CMD)", text, re.MULTILINE), "commands are written out, as for upstream's image"
    said = re.search(r"--drain-timeout (\d+).*--stop-timeout (\d+)", text)
    assert said is not None and int(said[2]) > int(said[1]) + STOP_TIMEOUT_S


def test_the_build_context_has_only_what_is_needed() -> None:
    lines = (REPOSITORY / ".dockerignore").read_text().splitlines()
    assert "*" in lines, "everything is left out but what is named"
    kept = {line[1:] for line in lines if line.startswith("!")}
    # The files that `pip install` reads, the SGLang compatibility check, and the version pins.
    assert {"LICENSE", "README.md", "pyproject.toml", "python", "scripts", "tools", "docker/install.sh"} == kept


@pytest.mark.parametrize("has_cubins", [True, False])
def test_any_user_can_create_links_among_flashinfers_cubins(tmp_path: Path, has_cubins: bool) -> None:
    (step,) = re.findall(r"^cubins=.*?^fi$", (REPOSITORY / "docker/install.sh").read_text(), re.DOTALL | re.MULTILINE)
    (folder := tmp_path / "cubins/flashinfer").mkdir(parents=True)
    for name in ("kernel.cubin", "export.lock"):
        (folder / name).touch(0o644)
    package = f"def get_cubin_dir(): return {str(folder.parent)!r}" if has_cubins else "raise ImportError"
    (tmp_path / "flashinfer_cubin.py").write_text(package)
    subprocess.run(["sh", "-euc", step], cwd=tmp_path, check=True, timeout=60)
    assert all(bool(each.stat().st_mode & 0o002) == has_cubins for each in (folder, folder.parent))
    assert (folder / "export.lock").exists() != has_cubins and not (folder / "kernel.cubin").stat().st_mode & 0o002


def test_the_image_gets_a_uvicorn_within_the_packages_bounds(tmp_path: Path) -> None:
    script = (REPOSITORY / "docker/install.sh").read_text()
    (step,) = re.findall(r'^uvicorn=.*?"\$uvicorn"$', script, re.DOTALL | re.MULTILINE)
    (installed := tmp_path / "sglang_kevlar-1.dist-info").mkdir()
    (installed / "METADATA").write_text("Name: sglang-kevlar\nRequires-Dist: uvloop\nRequires-Dist: uvicorn<9,>=8\n")
    (tmp_path / "pip.py").write_text("import sys; print(*sys.argv[1:])")
    done = subprocess.run(["sh", "-euc", step], cwd=tmp_path, check=True, timeout=60, capture_output=True, text=True)
    assert done.stdout == "install --no-cache-dir --no-deps uvicorn<9,>=8\n"


def tool(name: str) -> str:
    path = shutil.which(name, path=sysconfig.get_path("scripts")) or shutil.which(name)
    return path or pytest.skip(f"no {name} (scripts/setup --dev installs it)")


@pytest.mark.parametrize("script", ["install.sh", "build_cpu.sh", "build_image.sh", "build_router.sh"])
def test_shell_scripts_pass_shellcheck(script: str) -> None:
    path = REPOSITORY / "docker" / script
    assert path.stat().st_mode & 0o111
    subprocess.run(["sh", "-n", str(path)], check=True, timeout=60)
    subprocess.run([tool("shellcheck"), str(path)], check=True, timeout=60)


@pytest.mark.parametrize("dockerfile", [CUDA, CPU, ROUTER], ids=lambda path: path.name)
def test_dockerfiles_pass_hadolint(dockerfile: Path) -> None:
    done = subprocess.run([tool("hadolint"), str(dockerfile)], capture_output=True, text=True, timeout=60)
    assert done.returncode == 0 and not done.stdout, done.stdout


# ---- compose.yaml

COMPOSE = (REPOSITORY / "docker/compose.yaml").read_text()


def interpolated(text: str) -> str:
    """Interpolate variables as Compose does when only the required variables are set."""
    return re.sub(r"\$\{\w+(?::([-?])([^}]*))?\}", lambda m: m[2] if m[1] == "-" else "/given", text)


SERVICES = yaml.safe_load(interpolated(COMPOSE))["services"]


def known_flags(module: str) -> set[str]:
    if module == "sglang_kevlar.launch_server":
        return {*cli.options(KevlarArgs.__struct_fields__), *map(option, known_fields())}
    done = subprocess.run([sys.executable, "-m", module, "--help-all"], capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr[-1000:]
    return set(re.findall(r"(?<![\w-])--[a-z0-9-]+", done.stdout))


def test_compose_file_is_valid() -> None:
    compose_spec = pytest.importorskip("compose_spec", reason="pip install compose-spec")
    # Merged here, because the schema does not know YAML's `<<`.
    compose_spec.PyCompose.from_yaml(yaml.safe_dump(yaml.safe_load(interpolated(COMPOSE)))).validate()


@pytest.mark.parametrize("name", SERVICES)
def test_services_use_valid_flags_and_have_time_to_drain(name: str) -> None:
    service = SERVICES[name]
    python, m, module, *given = service["command"]
    assert (python, m) == ("python3", "-m")
    assert {flag.partition("=")[0] for flag in given} <= known_flags(module)
    drain_s = float(dict(flag.partition("=")[::2] for flag in given)["--drain-timeout"])
    assert float(service["stop_grace_period"].removesuffix("s")) > drain_s + STOP_TIMEOUT_S
    assert service["shm_size"], "the default is 64 MiB"


@pytest.mark.parametrize("name", SERVICES)
def test_published_services_need_an_admin_key_and_all_get_the_clients_key(name: str) -> None:
    service = yaml.safe_load(COMPOSE)["services"][name]
    api_key, admin_key = KEY_ENVIRONMENTS["api_key"], KEY_ENVIRONMENTS["admin_api_key"]
    assert service["environment"][api_key] == f"${{{api_key}:-}}"
    assert service["environment"].get(admin_key, "").startswith(f"${{{admin_key}:?") == ("ports" in service)
    assert "api-key" not in " ".join(service["command"])


def test_groups_have_their_own_addresses_and_gpus() -> None:
    groups = {name: service for name, service in SERVICES.items() if name.startswith("group-")}
    assert len(groups) == 2
    gpus = []
    for name, service in groups.items():
        assert f"--name={name}" in service["command"] and f"--name={name}" in service["healthcheck"]["test"]
        assert "--join=frontend:31000" in service["command"]
        assert "--frontend=http://frontend:30000" in service["healthcheck"]["test"]
        gpus += service["deploy"]["resources"]["reservations"]["devices"][0]["device_ids"]
    assert len(set(gpus)) == len(gpus)
    assert "--listen=0.0.0.0:31000" in SERVICES["frontend"]["command"]


def test_the_cluster_key_is_passed_only_as_a_secret() -> None:
    for name, service in SERVICES.items():
        assert ("secrets" in service) is (name != "server")
        assert "SGLANG_KEVLAR_CLUSTER_KEY" not in str(service)
        if "secrets" in service:
            assert "--cluster-key-file=/run/secrets/cluster-key" in service["command"]
