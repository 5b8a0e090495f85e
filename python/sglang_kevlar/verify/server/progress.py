"""Names each step on stderr, and repeats the name while a long step lasts."""

from __future__ import annotations

import sys
import threading
import time

REMINDER_INTERVAL_S = 30.0


class Progress:
    def __init__(self) -> None:
        self.step = ""
        self._began = self._printed_at = time.monotonic()
        threading.Thread(target=self._remind, daemon=True).start()

    def begin(self, step: str) -> None:
        if step != self.step:
            self.say(step)
        self.step = step

    def say(self, text: str) -> None:
        self._printed_at = time.monotonic()
        minutes, seconds = divmod(int(self._printed_at - self._began), 60)
        print(f"[{minutes:2}:{seconds:02}] {text}", file=sys.stderr, flush=True)

    def _remind(self) -> None:
        while True:
            time.sleep(1)
            if self.step and time.monotonic() - self._printed_at >= REMINDER_INTERVAL_S:
                self.say(f"  still {self.step}")
