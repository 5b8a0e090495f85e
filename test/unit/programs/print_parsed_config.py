"""Reads a --config file as the launcher does, and then as SGLang's parser does. Prints two of its values."""

import json
import sys

from sglang_kevlar.config import flag_errors
from sglang_kevlar.runtime.launcher import prepare, upstream_check

argv = ["--config", sys.argv[1]]
flag_errors.exit_on_mistake(argv)
upstream_check.load()
server_args = prepare._parse(argv)
print(json.dumps([server_args.served_model_name, server_args.weight_version]))
