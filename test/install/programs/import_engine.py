"""Imports Engine, which needs SGLang."""

from sglang_kevlar import Engine  # noqa: F401
