"""Our request receivers carry the ranks' own messages, and the clock that SGLang sends with a step's messages."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.release_lines import needs_1_0_2
from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang_kevlar.upstream.adapter import scheduler_api  # noqa: E402
from sglang_kevlar.worker import channels  # noqa: E402
from sglang_kevlar.worker.stuck_watch import StuckReq  # noqa: E402

pytestmark = needs_1_0_2("earlier releases send neither MessagePack nor a clock between ranks")


def multimodal_receiver() -> Any:
    unused = dict.fromkeys(("recv_from_tokenizer", "recv_skipper", "input_blocker", "get_last_batch"))
    return channels.SchedulerRequestReceiver(
        **unused, max_recv_per_poll=-1, rust_server_mode=False, use_multimodal_ipc=True
    )


def test_ranks_of_a_multimodal_model_can_send_each_other_plain_objects() -> None:
    receiver = channels.RewritingReceiver(multimodal_receiver(), intake=None)
    messages = [StuckReq("evidence")]
    assert receiver.batch_wire.loads(receiver.batch_wire.dumps(messages)) == messages
    assert not receiver.use_multimodal_ipc  # by which SGLang chooses the encoding for the next pipeline stage


def test_a_dp_rank_keeps_the_header_that_sorting_and_the_next_stage_need(monkeypatch: pytest.MonkeyPatch) -> None:
    parallel = SimpleNamespace(pp_rank=0, attn_dp_enabled=True, attn_cp_size=1, attn_tp_size=1)
    for module in (channels, scheduler_api):
        monkeypatch.setattr(module, "get_parallel", lambda: parallel)
    router = SimpleNamespace(broadcast=lambda messages, local, rewrite: messages + local)
    intake = SimpleNamespace(rewrite_messages=None)
    receiver = channels.DpAttentionReceiver(multimodal_receiver(), intake=intake, router=router)
    assert receiver._broadcast_reqs_across_ranks(["request"], ["abort"], header="clock") == ["request", "abort"]
    assert receiver.last_header == "clock"
