"""Where frontends preprocess images."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from kevlar_testing.release_lines import needs_1_0_2
from sglang_cpu import torchvision_shim
from sglang_kevlar.config.media_device import hides_gpus, preprocess_on_cpu
from sglang_kevlar.config.plan import KevlarArgs, LaunchPlan, Paths

QWEN, ERNIE = "Qwen2_5_VLForConditionalGeneration", "Ernie4_5_VLMoeForConditionalGeneration"


@pytest.mark.parametrize(
    ("flags", "architecture", "hidden"),
    [
        ({"worker_groups": 2}, QWEN, True),
        ({"worker_groups": 1}, QWEN, False),
        ({"worker_groups": 1, "listen": "0.0.0.0:30100"}, QWEN, True),
        ({"worker_groups": 2}, ERNIE, False),
        ({"worker_groups": 2, "media_device": "gpu"}, QWEN, False),
        ({"worker_groups": 1, "media_device": "cpu"}, QWEN, True),
    ],
)
def test_a_frontend_of_several_groups_preprocesses_on_the_cpu(flags, architecture, hidden) -> None:
    assert hides_gpus(KevlarArgs(**flags), [architecture]) is hidden


@pytest.mark.parametrize(("hides", "visible"), [(True, ""), (False, "2,3")])
def test_gpus_are_hidden_before_the_frontend_imports_torch(tmp_path: Path, hides: bool, visible: str) -> None:
    plan = LaunchPlan(
        version=1, upstream="", launch_id="x", kevlar=KevlarArgs(), tp_size=1, pp_size=1, gpu_ids=[[0], [1]], host="",
        port=0, server_args_file="", hides_gpus_from_frontends=hides,
    )  # fmt: skip
    Path(Paths(str(tmp_path)).plan).write_bytes(msgspec.json.encode(plan))
    program = Path(__file__).parent.with_name("programs") / "frontend_until_torch.py"
    command = [sys.executable, str(program), "--run-dir", str(tmp_path), "--status-fd", "2"]
    done = subprocess.run(command, env=os.environ | {"CUDA_VISIBLE_DEVICES": "2,3"}, capture_output=True, timeout=120)
    assert done.stdout.decode() == f"torch sees {visible!r}\n", done.stderr


@needs_1_0_2("--mm-preprocessing-device is new")
@pytest.mark.parametrize(("given", "used"), [("cuda", "cpu"), ("auto", "auto")])
def test_a_frontend_without_gpus_overrides_preprocessing_on_cuda(caplog, given: str, used: str) -> None:
    torchvision_shim.install()
    from sglang.srt.arg_groups.overrides import resolving_view
    from sglang.srt.server_args import ServerArgs

    server_args = ServerArgs(model_path="m", mm_preprocessing_device=given)
    preprocess_on_cpu(server_args)
    assert resolving_view(server_args).mm_preprocessing_device == used
    assert ("--media-device gpu" in caplog.text) == (given != used)
