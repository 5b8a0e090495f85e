"""Distributes the test files of a run over two pytest-xdist workers.

One worker starts with the last files, which wait for engines, and the other with the first files, which are CPU-bound.
So both cores are busy, and engines of two files run concurrently only when no other file is left.
"""

from __future__ import annotations

from typing import Any

from xdist.scheduler import LoadFileScheduling


class FromBothEnds(LoadFileScheduling):
    """The first worker takes files from the end of the queue; all others take them from the front."""

    def __init__(self, config: Any, log: Any) -> None:
        super().__init__(config, log)
        config.option.loadscopereorder = False

    def _assign_work_unit(self, node: Any) -> None:
        if node is self.nodes[0]:
            self.workqueue.move_to_end(next(reversed(self.workqueue)), last=False)
        super()._assign_work_unit(node)
