"""Installs the launcher's early signal handlers, and waits."""

import time

from sglang_kevlar.runtime.launcher import signals

signals.exit_on_signal()
print("up", flush=True)
time.sleep(60)
