"""A rank that starts as a warm standby and is promoted. Prints its OOM score at each stage."""

import os
from pathlib import Path
from types import SimpleNamespace

from sglang_kevlar.runtime.bootstrap import Incarnation
from sglang_kevlar.runtime.supervisor.orders import Order

score = Path("/proc/self/oom_score_adj")
score.write_text(str(max(900, int(score.read_text()))))  # any process may raise it
print(int(score.read_text()))
order = Order(2, 1, ahead=True)
paths = SimpleNamespace(heartbeat=lambda *_: f"{os.environ['TMPDIR']}/page{os.getpid()}")
membership = SimpleNamespace(
    paths=paths,
    plan=SimpleNamespace(launch_id="l"),
    group=0,
    member="rank0",
    status=SimpleNamespace(send=print),
    orders=SimpleNamespace(next=lambda: print(int(score.read_text())) or Order(2, 1)),
)
incarnation = Incarnation(membership, order)
incarnation.begin_ahead()
print(int(score.read_text()))
incarnation.wait_for_promotion()
print(int(score.read_text()))
