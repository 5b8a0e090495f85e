"""The supported rows of `config.support_table`."""

from sglang_kevlar.config.support_table import AGAIN, KINDS, SERVED, Kind, Served

__all__ = ["AGAIN", "KINDS", "SERVED", "Kind", "Served"]
