"""The flags that the core reads. `config.plan.KevlarArgs` has their values, and ``--help`` explains them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal, Protocol

Policy = Literal["cache_aware", "manual", "power_of_two", "random", "round_robin", "session_aware"]


@dataclass(frozen=True)  # makes the members read-only, so that a frozen struct or a property matches them
class FailoverSettings(Protocol):
    # membership
    worker_groups: int
    standby_groups: int
    # failure detection
    stop_grace: float
    hang_timeout: float
    hang_per_ktoken: float
    control_timeout: float
    error_budget: int
    error_window: float
    detects_slow_groups: bool
    measures_deadlines: bool
    # admission and failover
    hold_timeout: float
    hold_queue: int
    waiting_timeout: float
    max_concurrent_requests: int
    queue_size: int
    max_redirects: int
    poison_deaths: int
    # routing
    policy: Policy
    prefill_policy: Policy | None
    decode_policy: Policy | None
    cache_threshold: float | None
    balance_abs_threshold: int | None
    balance_rel_threshold: float | None
