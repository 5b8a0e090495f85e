"""Which of SGLang's flags rule out a reset, in the words that --dry-run prints."""

from __future__ import annotations

import pytest

from kevlar_testing.release_lines import needs_1_0_2
from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.server_args import ServerArgs  # noqa: E402

from kevlar_testing.fakes.frontend_fakes import plan  # noqa: E402
from sglang_kevlar.config.plan import KevlarArgs  # noqa: E402
from sglang_kevlar.config.reset_support import why_no_reset  # noqa: E402


@pytest.mark.parametrize(
    ("flag", "expected"),
    [("enable_lora", ""), ("enable_unified_memory", "it does not support --enable-unified-memory")],
)
def test_lora_allows_a_reset_and_unified_memory_does_not(flag: str, expected: str) -> None:
    flags = ServerArgs(model_path="org/model", device="cuda", **{flag: True})
    assert why_no_reset(plan(KevlarArgs(worker_groups=1, keep_kv="off")), flags) == expected


@needs_1_0_2("--activation-monitors is new")
def test_activation_monitors_rule_out_a_reset() -> None:
    flags = ServerArgs(model_path="org/model", device="cuda", activation_monitors=[{"name": "a", "factory": "b:c"}])
    reason = why_no_reset(plan(KevlarArgs(worker_groups=1, keep_kv="off")), flags)
    assert reason == "it does not support --activation-monitors"
