"""The CPU platform plug-in: when it stays inactive, what it reports, and how it divides threads."""

import importlib
import json
import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

import sglang_cpu
from kevlar_testing import warm
from kevlar_testing.plugins.tiers import NOT_APPLICABLE
from sglang_cpu import activate, threads, torchvision_shim

pytestmark = pytest.mark.gate

PROGRAMS = Path(__file__).with_name("programs")

torchvision_shim.install()

FOLDER = Path(sglang_cpu.__file__).parent


def test_plugin_is_active_without_an_accelerator(monkeypatch):
    monkeypatch.delenv("SGLANG_USE_CPU_ENGINE", raising=False)
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)
    assert activate() == "sglang_cpu.platform.TorchCpuPlatform"


def test_plugin_is_inactive_with_an_accelerator_or_sglangs_cpu_engine(monkeypatch):
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda: torch.device("cuda"))
    assert activate() is None
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: False)
    monkeypatch.setenv("SGLANG_USE_CPU_ENGINE", "1")
    assert activate() is None


@pytest.mark.skipif(
    bool(torch.version.cuda or torch.version.hip), reason=NOT_APPLICABLE + "a GPU build of torch needs no shim"
)
@pytest.mark.parametrize("install", ["on-import", "also-directly"])
def test_torchvision_imports_after_the_shim_however_often_it_is_installed(install):
    """The shim is installed by the import hook alone, or also directly before and after the import."""
    done = subprocess.run(
        [sys.executable, PROGRAMS / "import_torchvision.py", install], capture_output=True, text=True, timeout=120
    )
    assert done.returncode == 0, done.stderr


def _arguments(**given):
    unset = dict.fromkeys(
        ("device", "attention_backend", "prefill_attention_backend", "decode_attention_backend", "lora_paths")
    )
    values = {
        **unset,
        "max_total_tokens": None,
        "max_running_requests": None,
        "sleep_on_idle": False,
        "lora_backend": "csgmv",
        "enable_lora": None,
        "max_mamba_cache_size": None,
        "linear_attn_backend": "triton",
    }
    return SimpleNamespace(**{**values, **given})


@pytest.fixture
def upstream():
    """SGLang. It must be imported before our platform, which checks for that."""
    return importlib.import_module("sglang")


@pytest.fixture
def platform(monkeypatch, upstream):
    monkeypatch.setenv("TORCHDYNAMO_DISABLE", "1")
    from sglang_cpu.platform import TorchCpuPlatform

    return TorchCpuPlatform()


def test_defaults_fill_only_unset_flags(platform):
    open_args = _arguments(device="cpu", attention_backend="intel_amx", linear_attn_backend="intel_amx")
    platform.apply_server_args_defaults(open_args)
    assert open_args.attention_backend == "torch_native"
    assert open_args.linear_attn_backend == "triton"
    assert open_args.sleep_on_idle
    assert open_args.lora_backend == "torch_native"
    assert open_args.max_total_tokens and open_args.max_running_requests

    given = _arguments(
        device="cpu", prefill_attention_backend="torch_native", max_total_tokens=1234, max_running_requests=7
    )
    platform.apply_server_args_defaults(given)
    assert (given.attention_backend, given.max_total_tokens, given.max_running_requests) == (None, 1234, 7)


def test_defaults_leave_other_devices_alone(platform):
    arguments = _arguments(device="cuda")
    platform.apply_server_args_defaults(arguments)
    assert arguments == _arguments(device="cuda")


def test_deterministic_inference_accepts_torch_native(platform):
    platform.apply_server_args_defaults(_arguments(device="cpu"))
    platform.apply_server_args_defaults(_arguments(device="cpu"))
    from sglang.srt.server_args import DETERMINISTIC_ATTENTION_BACKEND_CHOICES

    assert DETERMINISTIC_ATTENTION_BACKEND_CHOICES.count("torch_native") == 1


@pytest.mark.parametrize(
    ("cores", "ranks", "expected"), [(1, 1, 1), (2, 1, 2), (2, 2, 1), (2, 4, 1), (16, 1, 15), (16, 2, 7), (64, 4, 15)]
)
def test_cores_are_divided_among_ranks(monkeypatch, cores, ranks, expected):
    monkeypatch.setattr(threads.os, "sched_getaffinity", lambda _: set(range(cores)))
    assert threads.compute_threads(ranks) == expected


def test_user_thread_settings_override_the_defaults(monkeypatch):
    calls = {}
    monkeypatch.setattr(torch, "set_num_threads", lambda n: calls.update(threads=n))
    monkeypatch.setattr(threads.os, "sched_setaffinity", lambda _, cores: calls.update(cores=cores))
    monkeypatch.setenv("OMP_NUM_THREADS", "3")
    monkeypatch.setenv("SGLANG_CPU_OMP_THREADS_BIND", "0,2-3|5")
    threads.bind_rank(0, 2)
    assert calls == {"cores": {0, 2, 3}}
    with pytest.raises(ValueError, match="rank 2"):
        threads.bind_rank(2, 3)


def test_cores_that_do_not_parse_are_refused():
    with pytest.raises(ValueError):
        threads.parse_cores("0-x")


def test_hooks_apply_to_the_installed_sglang():
    # Run in a separate process, because the hooks replace module attributes.
    done = warm.program(PROGRAMS / "check_cpu_hooks.py")
    assert done.returncode == 0, done.stderr


def test_sglang_accepts_gpt_oss(tmp_path):
    config = {"architectures": ["GptOssForCausalLM"], "model_type": "gpt_oss", "num_hidden_layers": 2}
    (tmp_path / "config.json").write_text(json.dumps(config))
    done = warm.program(PROGRAMS / "resolve_server_args.py", str(tmp_path))
    assert done.returncode == 0, done.stderr


def test_a_hook_whose_target_moved_is_refused(upstream):
    from sglang_cpu import hooks

    with pytest.raises(RuntimeError, match=r"math\.no_such_name"):
        hooks._replace("math", "no_such_name", object())
    with pytest.raises(RuntimeError, match="no_such_module"):
        hooks._replace("no_such_module", "name", object())


def test_sglang_finds_the_plugin_when_it_is_vendored(tmp_path):
    """The copy declares the entry points from the plugin's README, and SGLang-Kevlar cannot be imported."""
    shutil.copytree(FOLDER, tmp_path / "sglang_cpu")
    declared = tomllib.loads(re.search(r"```toml\n(.*?)```", (FOLDER / "README.md").read_text(), re.DOTALL)[1])
    lines = []
    for group, entries in declared["project"]["entry-points"].items():
        lines += [f"[{group}]", *(f"{name} = {value}" for name, value in entries.items())]
    (tmp_path / "somebody-1.dist-info").mkdir()
    (tmp_path / "somebody-1.dist-info/entry_points.txt").write_text("\n".join(lines))
    (tmp_path / "somebody-1.dist-info/METADATA").write_text("Metadata-Version: 2.1\nName: somebody\nVersion: 1\n")
    chosen = {"SGLANG_PLATFORM": "sglang_cpu", "SGLANG_PLUGINS": "sglang_cpu", "PYTHONPATH": str(tmp_path)}
    done = subprocess.run(
        [sys.executable, PROGRAMS / "load_platform_alone.py"],
        env=os.environ | chosen,
        capture_output=True,
        text=True,
        timeout=120,
    )
    assert done.stdout.split() == ["True", "TorchCpuPlatform", f"{tmp_path}/sglang_cpu/hooks.py"], done.stderr
