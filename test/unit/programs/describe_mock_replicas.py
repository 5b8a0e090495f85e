"""Prints the configuration of each mock replica: its flags, resolved on this CPU, and what its GPU would change."""

import json
import sys

import msgspec
from sglang.srt.arg_groups.overrides import declare_resolution

from sglang_kevlar.cluster import configuration
from sglang_kevlar.runtime.launcher import prepare
from sglang_kevlar.upstream import without_platform

without_platform.skip_checks()  # a GPU has the kernels
for argv, decided in json.loads(sys.argv[1]):
    server_args = prepare._parsed(argv, resolved=True)
    declare_resolution(server_args, "mock GPU", **decided)
    print(msgspec.json.encode(configuration.of(server_args)).decode())
