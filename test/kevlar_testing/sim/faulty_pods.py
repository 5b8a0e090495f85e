"""Pods of `siblings_fleet` that fail on requests which all other pods serve, as with a bad GPU."""

from __future__ import annotations

from kevlar_testing.sim.controllers_replica import Poison
from kevlar_testing.sim.siblings_pod import Pod


class _AnyPromptFrom(dict[int, Poison]):
    def __init__(self, tokens: int, fault: Poison) -> None:
        self._tokens = tokens
        self._fault = fault

    def get(self, tokens: int) -> Poison | None:
        return self._fault if tokens >= self._tokens else None


def break_pod(pod: Pod, fault: Poison, from_tokens: int = 0) -> None:
    """Each request with a prompt of at least ``from_tokens`` does ``fault`` to this pod, and to no other."""
    pod.poisons = _AnyPromptFrom(from_tokens, fault)


def repair_pod(pod: Pod) -> None:
    pod.poisons = pod.fleet.poisons
