"""Lets all ranks of a pipeline follow a message at the same time, as those of one stage always do.

A stage gets messages, and the sampled tokens of earlier passes, from the stage before it. Upstream's loop sends both on
only after it has followed the messages of a step. So a rank that waited for later stages meanwhile would wait for ever.
"""

from __future__ import annotations

from typing import Any

from sglang_kevlar.kv.disaggregation.scheduler import TransferScheduler


class StageScheduler(TransferScheduler):
    send_output_work: Any
    pp_outputs: Any

    def let_stages_meet(self, messages: list[Any]) -> None:
        """Send on all that the next stage needs to come to this step. ``messages``: those of the step."""
        if self.pp_group.is_last_rank:
            return
        self.relay_messages_now(messages)
        self._pp_commit_comm_work(self.send_output_work)
        self.send_output_work = self._pp_send_output_to_next_stage(
            0, self.mbs, self.last_rank_comm_queue, self.pp_outputs
        )
        self.pp_outputs = None
