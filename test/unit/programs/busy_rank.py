"""A rank whose every step takes half a second of CPU time, with a heartbeat before and after."""

import sys
import time

from sglang_kevlar.runtime.monitor.heartbeat import HeartbeatWriter

page = HeartbeatWriter(sys.argv[1])
while True:
    page.forward(1)
    start = time.process_time()
    while time.process_time() < start + 0.5:
        pass
    page.idle()
    time.sleep(0.05)
