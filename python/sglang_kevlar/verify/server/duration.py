"""Estimates how long a run takes. For a large model, nearly all of that is starts and restarts."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from sglang_kevlar.runtime.launcher.standby_frontend import START_DELAY_S
from sglang_kevlar.verify.server.flags import Flags
from sglang_kevlar.verify.systems import LIVENESS_TIMEOUT_S

#: Shares of --duration: the failure-free rounds, and the load around a faster recovery.
ROUNDS_SHARE, RECOVERY_SHARE = 1 / 2, 1 / 3
#: the share of a trial's load that arrives before the fault
BEFORE_FAULT_SHARE = 1 / 4


@dataclass(frozen=True)
class Schedule:
    duration_s: float
    recoveries: Sequence[Flags]

    @property
    def starts(self) -> int:
        """One start fills the caches. Each system starts and restarts twice, and each recovery restarts once.

        The exception counts too, because it may need a restart.
        """
        return 1 + 2 * 3 + 1 + 2 * len(self.recoveries)

    def remaining_s(self, start_s: float) -> float:
        """From the moment at which the baseline is ready, if every start and restart takes ``start_s``."""

        def trial_s(load_s: float, outage_s: float) -> float:
            return max(load_s, BEFORE_FAULT_SHARE * load_s + outage_s)

        faults_s = trial_s(self.duration_s, start_s) + trial_s(self.duration_s, LIVENESS_TIMEOUT_S + start_s)
        total_s = 2 * (ROUNDS_SHARE * self.duration_s + faults_s) + start_s + START_DELAY_S
        total_s += self.duration_s  # the exception, if a reset follows it
        for flags in self.recoveries:
            starts = 2 if "--next-epoch" in flags or "--spare-ranks" in flags else 1
            total_s += starts * start_s + trial_s(RECOVERY_SHARE * self.duration_s, start_s)
        return total_s


def in_words(seconds: float) -> str:
    minutes = math.ceil(seconds / 60)
    return f"{minutes} min" if minutes < 100 else f"{minutes / 60:.1f} h"
