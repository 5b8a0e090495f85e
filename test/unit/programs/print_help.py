"""Prints the server's --help."""

from sglang_kevlar import config

config.split_args(["--help"])
