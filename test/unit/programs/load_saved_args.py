"""Loads and publishes the saved server arguments, as every process of a launch does, and prints some."""

# The order of imports and calls matters here.
# ruff: noqa: E402

import os
import sys

from sglang_kevlar.upstream import saved_args

record = saved_args.load(sys.argv[1])
from sglang.srt.runtime_context import SpawnRanks, assert_published, get_device, get_exec, get_lora, publish

publish(record, role="scheduler", ranks=SpawnRanks(world_rank=1, gpu_id=0))
assert_published(record, role="scheduler")
print(
    get_device().random_seed,
    [(ref.lora_name, ref.lora_id) for ref in get_lora().lora_paths],
    get_exec().deterministic.enable_deterministic_inference,
    record._model_config.hf_config.hidden_size,
    os.environ["SGLANG_ENABLE_DETERMINISTIC_INFERENCE"],
)
