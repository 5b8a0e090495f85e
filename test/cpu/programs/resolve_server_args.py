"""Resolves SGLang's arguments for the given model on the CPU."""

import sys

from sglang.srt.server_args import prepare_server_args

prepare_server_args(["--model-path", sys.argv[1], "--device", "cpu", "--dtype", "float32"]).resolve_once()
