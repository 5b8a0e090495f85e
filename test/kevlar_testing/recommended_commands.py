"""Prepares the commands of `sglang_kevlar.recommended` as ``--dry-run`` does, on eight mocked GPUs.

    PYTHONPATH=test python test/kevlar_testing/recommended_commands.py [--write] [MODEL ...]

It prints each command with what it gets, as JSON. ``--write`` puts that into ``recommended.json``. The host has enough
memory, and the models are the stand-ins of `recommended_models`. SGLang's own configurator builds each KV pool, small
and in host memory, and the program fails if the pool is not the expected one, or cannot be replicated as promised.
"""

from __future__ import annotations

import argparse
import contextlib
import gc
import json
import os
import shlex
import shutil
import tempfile
from collections.abc import Iterator
from dataclasses import replace
from importlib import resources
from pathlib import Path
from typing import Any
from unittest.mock import patch

import msgspec

from sglang_cpu import NO_MODEL, torchvision_shim

os.environ[NO_MODEL] = "1"
torchvision_shim.install()

from sglang.srt import platforms  # noqa: E402
from sglang.srt.platforms.cuda import CudaSRTPlatform  # noqa: E402

platforms._current_platform = CudaSRTPlatform()

from sglang.srt.arg_groups.model_override_base import model_config_of  # noqa: E402
from sglang.srt.runtime_context import override_platform  # noqa: E402

from kevlar_testing import recommended_models  # noqa: E402
from kevlar_testing.small_pools import small_pool  # noqa: E402
from sglang_kevlar import demo, recommended  # noqa: E402
from sglang_kevlar.config import cli, given_flags  # noqa: E402
from sglang_kevlar.config.checks import LaunchRefusedError  # noqa: E402
from sglang_kevlar.config.plan import LaunchPlan  # noqa: E402
from sglang_kevlar.devices.layout_check import LayoutCheck  # noqa: E402
from sglang_kevlar.features import dry_run  # noqa: E402
from sglang_kevlar.kv.dry_run import expected_setup  # noqa: E402
from sglang_kevlar.kv.replication import pool_parts, pools, support  # noqa: E402
from sglang_kevlar.recommended import HOST_GPUS, Command  # noqa: E402
from sglang_kevlar.runtime.launcher import upstream_check  # noqa: E402
from sglang_kevlar.runtime.launcher.plugins import ResolvedLaunch  # noqa: E402
from sglang_kevlar.upstream.adapter import is_1_0_1  # noqa: E402
from sglang_kevlar.upstream.releases import DEFAULT, release  # noqa: E402

#: compute capability and MiB of memory; the last is the largest
GPUS = {"H200": ((9, 0), 143_771), "B200": ((10, 0), 183_359), "B300": ((10, 3), 275_040)}
#: the fields of a command that are written by hand
_GIVEN = ("model", "multimodal", "mode", "server_args", "gpus", "hardware", "recipe")
#: SGLang's defaults that would be stored for every command
_DEFAULTS = (("hybrid_cache_checkpoint_policy", "both"), ("hybrid_cache_checkpoints_level", 2))
_DRAFT = "--speculative-draft-model-path"


@contextlib.contextmanager
def mocked_host(hardware: str) -> Iterator[None]:
    """SGLang still imports its modules for a CPU. Only the resolution of flags sees the GPUs."""
    capability, mib = GPUS[hardware]
    is_hopper = capability[0] == 9
    facts = dict.fromkeys(("is_sm90", "is_hopper_with_cuda_12_3"), is_hopper)
    facts |= dict.fromkeys(("is_sm100", "is_sm100_or_sm110", "is_blackwell"), not is_hopper)
    facts |= {"device_capability": capability, "device_sm": 10 * capability[0] + capability[1]}
    hooks = "sglang.srt.arg_groups"
    mocks = {
        "torch.cuda.get_device_capability": lambda device=None: capability,
        f"{hooks}.memory_hook.get_device_memory_capacity": lambda device=None: mib,
        f"{hooks}.model_overrides.ernie55.is_sm100_supported": lambda: not is_hopper,
        # These three look for packages that need CUDA.
        "sglang.srt.entrypoints.engine._set_envs_and_config": lambda server_args: None,
        f"{hooks}.model_overrides.kimi_k3._require_kimi_k3_cutedsl_dcp_support": lambda: None,
        "sglang.srt.kernel_plugins.nvidia.binding.handle_nvidia_megakernel": _check_megakernel,
        "sglang.srt.kernel_plugins.amd.binding.handle_monokernel": _check_megakernel,
        "sglang_kevlar.config.checks.why_no_gpu": lambda device, joins: "",
        "sglang_kevlar.config.group_count._device_count": lambda device: None if device == "cpu" else HOST_GPUS,
        "sglang_kevlar.config.group_count.HostCapacity.is_free": lambda self, device: True,
        "sglang_cpu.cgroups.available_memory": lambda: 4 << 40,
    }
    with contextlib.ExitStack() as stack:
        stack.enter_context(patch.dict(os.environ))
        stack.enter_context(override_platform(is_cuda=True, has_flashinfer=True, has_amx=False, **facts))
        for target, mock in mocks.items():
            stack.enter_context(patch(target, mock))
        yield


def _check_megakernel(server_args: Any) -> None:
    is_on = server_args.enable_nvidia_megakernel if is_1_0_1() else server_args.enable_megakernel
    if is_on and (server_args.tp_size, server_args.pp_size) != (4, 1):
        raise ValueError("MiniMax's megakernel runs with TP4 only")


def flags_of(command: Command, folder: Path) -> list[str]:
    """Also sets the recipe's environment variables, and writes the stand-in model."""
    flags = ["--tp-size", str(command.gpus), *cli.to_flags(command.server_args)]
    if command.recipe:
        file = resources.files("sglang") / "cli/_commands" / f"{command.recipe.replace('/', '--')}.json"
        wanted = command.hardware.lower(), command.mode.split()[0]
        (recipe,) = (one for one in json.loads(file.read_text()) if (one["hw"], one["mode"] or "default") == wanted)
        os.environ.update(recipe["env"])
        words = shlex.split(recipe["command"].replace("\\\n", " "), comments=True)
        argv = given_flags.with_canonical_names(words[words.index("serve") + 1 :])
        _, flags = cli.separate(argv, {"--model-path": 1, _DRAFT: 1})
    model, draft = folder / command.model, folder / command.model / "draft"
    shutil.copytree(Path(demo.__file__).with_name("model"), model, dirs_exist_ok=True)
    draft.mkdir(exist_ok=True)
    index = {"metadata": {"total_size": recommended_models.WEIGHTS_GB[command.model] * 10**9}}
    (model / "model.safetensors.index.json").write_text(json.dumps(index))
    (model / "config.json").write_text(json.dumps(recommended_models.CONFIGS[command.model]))
    (draft / "config.json").write_text(json.dumps(recommended_models.draft_config(command.model)))
    if command.server_args.get("speculative_algorithm") in ("DFLASH", "DSPARK"):
        flags += [_DRAFT, str(draft)]
    return ["--model-path", str(model), "--device", "cuda", *flags]


def judged(stored: Command, folder: Path) -> Command:
    command = Command(**{name: getattr(stored, name) for name in _GIVEN})
    with mocked_host(command.hardware):
        try:
            plan, launch = dry_run.prepared(flags_of(command, folder))
        except LaunchRefusedError as refusal:
            if refusal.__cause__ is None:  # SGLang has raised nothing, so a mock is missing
                raise
            return msgspec.structs.replace(command, sglang_refusal=str(refusal.__cause__))
        assert (plan.layout.ranks, plan.kevlar.worker_groups) == (command.gpus, 2 - command.has_one_replica), command
        for name, value in command.server_args.items():  # the launch turns tokenizer workers into frontends
            assert name == "tokenizer_worker_num" or getattr(launch.server_args, name) == value, (command, name)
        found = _replication(launch) | _after_loss(command, plan)
    return msgspec.structs.replace(command, **found)


def _replication(launch: ResolvedLaunch) -> dict[str, Any]:
    setup, model = expected_setup(launch), model_config_of(launch.server_args)
    decision = support.decide(setup)
    if not decision.refusal:
        pool = small_pool(launch.server_args)
        assert pool_parts.classes_of(pool)[: len(setup.pools)] == setup.pools, (pool_parts.classes_of(pool), setup)
        assert pools.describe_pool(pool).ran_end_to_end == decision.ran_end_to_end, setup
    flags = {name: value for name, value in setup.flags.items() if value is True or value not in (None, 0, 1, "auto")}
    flags = {name: value for name, value in flags.items() if (name, value) not in _DEFAULTS}
    short = replace(setup, flags=flags, environment={})
    assert support.decide(short) == decision, setup
    features = {
        "sparse attention": not decision.ran_end_to_end,
        "recurrent states": setup.pools[0] in ("HybridLinearKVPool", "QSATokenToKVPool"),
        "sliding windows": model.is_hybrid_swa,
    }
    held = tuple(name for name, holds in features.items() if holds)
    return {"setup": short, "cache_features": held, "why_no_kv_reuse": launch.why_no_kv_reuse}


def _after_loss(command: Command, plan: LaunchPlan) -> dict[str, str]:
    if command.gpus == 1:
        return {}
    check = LayoutCheck(plan)
    for shrinks, hardware in ("yes", command.hardware), ("on larger GPUs", list(GPUS)[-1]):
        device_bytes = GPUS[hardware][1] << 20
        if layout := next((layout for layout, why in check.refusals(device_bytes) if not why), None):
            # The check ignores weights that seem too large even for the full layout.
            assert layout.ranks * device_bytes > recommended_models.WEIGHTS_GB[command.model] * 10**9, command
            return {"shrinks": shrinks, "smaller_layout": str(layout)}
    return {}


def _line(command: Command) -> str:
    fields, defaults = msgspec.to_builtins(command), msgspec.to_builtins(support.Setup(pools=()))
    if command.setup is not None:
        fields["setup"] = {name: value for name, value in fields["setup"].items() if value != defaults[name]}
    return json.dumps(fields)


def _write(lines: list[str]) -> None:
    file = Path(recommended.__file__).with_suffix(".json")
    credit, commands = json.dumps(json.loads(file.read_text())["credit"]), ",\n  ".join(lines)
    file.write_text(f'{{\n "credit": {credit},\n "commands": [\n  {commands}\n ]\n}}\n')


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("models", nargs="*", metavar="MODEL", help="only the commands of these models")
    parser.add_argument("--write", action="store_true")
    args, lines = parser.parse_args(), []
    if args.write and release() != DEFAULT:
        parser.error(f"--write needs SGLang {DEFAULT}, whose commands recommended.json holds")
    upstream_check.load()
    gc.freeze()
    with tempfile.TemporaryDirectory() as folder:
        for command in recommended_models.commands():
            is_wanted = not args.models or command.model in args.models
            lines.append(_line(judged(command, Path(folder)) if is_wanted else command))
            if is_wanted:
                print(lines[-1], flush=True)
    if args.write:
        _write(lines)


if __name__ == "__main__":
    main()
