"""Reads a --config file as the launcher does, and then as SGLang's parser does. Prints two of its values."""

import json
import sys

from sglang_kevlar.launcher import prepare, upstream_check, wrong_flags

argv = ["--config", sys.argv[1]]
wrong_flags.exit_on_mistake(argv)
upstream_check.load()
server_args = prepare._parse(argv)
print(json.dumps([server_args.served_model_name, server_args.weight_version]))
