"""The types of messages that features send between a frontend and a scheduler."""

from __future__ import annotations

from importlib import import_module

from sglang_kevlar.features import is_installed


def wire_types() -> list[type]:
    """The arguments for `worker.messages.register_wire_types`."""
    features = filter(is_installed, ("kv", "weights"))
    return [kind for feature in features for kind in import_module(f"sglang_kevlar.{feature}.messages").TYPES]
