"""What a frontend learns when worker groups have started: how long a restart takes, and which KV survives a crash."""

from __future__ import annotations

import logging
import math

from sglang_kevlar.config.plan import LaunchPlan
from sglang_kevlar.config.start_summary import handoff_warning, kv_reuse
from sglang_kevlar.core.admission import HoldQueue
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.interfaces import RequestHooks
from sglang_kevlar.core.membership import GroupReady

logger = logging.getLogger(__name__)

#: Requests are held for this multiple of a start, which leaves time for a failed one or for --node-grace.
HOLD_FACTOR = 2.5


class StartHooks(RequestHooks):
    def __init__(self, plan: LaunchPlan, hold: HoldQueue) -> None:
        self._plan, self._hold = plan, hold
        self._has_logged = False

    def on_group_connected(self, channel: Channel, ready: GroupReady) -> None:
        if (start_s := ready.init_info.start_s) is not None and self._plan.measures_hold_timeout:
            # A first start may include a download.
            timeout_s = math.ceil(min(HOLD_FACTOR * start_s, self._plan.kevlar.start_timeout))
            if timeout_s > self._hold.timeout_s:
                self._hold.timeout_s = timeout_s
                logger.info("A start took %.0f s, so requests wait up to %d s for a worker group.", start_s, timeout_s)
        if (tokens := ready.init_info.kv_reuse_tokens) is not None and not self._has_logged:
            self._has_logged = True
            logger.info("%s.", kv_reuse(tokens))
            if warning := handoff_warning(self._plan, tokens):
                logger.warning("%s.", warning)
