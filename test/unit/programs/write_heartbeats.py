"""Writes heartbeats to the given page as fast as it can."""

import sys

from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatWriter

writer = HeartbeatWriter(sys.argv[1])
step = 0
while True:
    step += 1
    writer.forward(step)  # tokens and steps are always the same number
