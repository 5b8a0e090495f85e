"""The one clock of a server's deadlines and durations.

Call it as ``clock.monotonic()``, and keep no reference to the function: a test replaces it with the time of its event
loop, and so puts every module into virtual time at once.

It is not the running loop's own clock, because threads and ranks have no loop, and because uvloop's clock counts whole
milliseconds.
"""

from __future__ import annotations

import time
from collections.abc import Callable

#: Seconds on a clock that never steps, and that the processes of one host share.
monotonic: Callable[[], float] = time.monotonic
