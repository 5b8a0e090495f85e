"""Prints the server's --help-all."""

from sglang_kevlar.config import cli

cli.split_args(["--help-all"])
