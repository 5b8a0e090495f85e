"""Logs one warning that is silenced and one that is not."""

import logging

from sglang_kevlar.upstream import known_warnings

known_warnings.silence()
logger = logging.getLogger("sglang.srt.utils.process")
logger.warning("Fail to set RLIMIT_NOFILE: current limit exceeds maximum limit")
logger.warning("Fail to set RLIMIT_STACK: %s", "why")
