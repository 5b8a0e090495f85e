"""Prints the server's --help."""

from sglang_kevlar.config import cli

cli.split_args(["--help"])
