"""Simulates a test that creates two hosts and then fails (`fail`) or waits (`sleep`)."""

import signal
import sys
import time

from kevlar_testing.net.hosts import Hosts

signal.signal(signal.SIGINT, signal.default_int_handler)  # which a shell's background processes ignore
with Hosts("a", "b", wire=True, grace=0.1) as hosts:
    hosts["a"].popen(["sh", "-c", "sleep 1000 & wait"])
    while len(hosts["a"].pids()) < 2:
        time.sleep(0.01)
    print(hosts.prefix, hosts._wire.pid, flush=True)
    if sys.argv[1] == "fail":
        raise RuntimeError
    time.sleep(1000)
