"""Loads a model with SGLang's model runner. Prints the pools that a dry run expects, and those that were built."""

import json
import sys

from sglang_kevlar.features.dry_run import prepared
from sglang_kevlar.kv.dry_run import expected_setup

_, launch = prepared(["--model-path", sys.argv[1], "--max-total-tokens", "1024", "--max-running-requests", "4"])
expected = expected_setup(launch).pools

from sglang.benchmark.model_batch import load_model  # noqa: E402
from sglang.srt.plugins import load_plugins  # noqa: E402
from sglang.srt.runtime_context import SpawnRanks, publish  # noqa: E402
from sglang.srt.server_args import PortArgs  # noqa: E402

from sglang_kevlar.kv.replication.pool_parts import classes_of  # noqa: E402

load_plugins()
publish(launch.server_args, role="scheduler", ranks=SpawnRanks(world_rank=0))
runner, _ = load_model(launch.server_args, PortArgs.init_new(launch.server_args), 0, 0)
print(json.dumps([expected, classes_of(runner.torch_runner.token_to_kv_pool)]))
