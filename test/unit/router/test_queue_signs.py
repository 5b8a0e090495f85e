"""Which streams of an external worker are taken to be retracted."""

from __future__ import annotations

import pytest

from sglang_kevlar.core.queue_report import FIRST_NEW_TOKEN_RATIO, LAST_NEW_TOKEN_RATIO
from sglang_kevlar.router.workers.queue_signs import QueueSigns, Watch
from sglang_kevlar.router.workers.silence import RankLoad


@pytest.mark.parametrize(
    ("neighbour_outputs", "steps", "running", "waiting", "is_streamed", "is_retracted"),
    [
        pytest.param(20, 15, 1, 1, True, True, id="a neighbour decodes"),
        pytest.param(0, 45, 2, 2, True, True, id="other clients decode"),
        pytest.param(1, 15, 1, 1, True, False, id="a long prefill stalls all"),
        pytest.param(20, 15, 2, 0, True, False, id="the queue is empty"),
        pytest.param(20, 15, 2, 1, False, False, id="a parser may hold its output back"),
        pytest.param(20, 15, 1, 1, False, True, id="only the neighbour runs"),
    ],
)
def test_a_silent_stream_waits_if_the_worker_decodes_and_has_a_queue(
    neighbour_outputs, steps, running, waiting, is_streamed, is_retracted
):
    outputs, signs = {"a": 5, "b": 5}, QueueSigns(1000)
    watches = [Watch("a", lambda: outputs["a"], is_streamed, None), Watch("b", lambda: outputs["b"], True, None)]
    signs.update([RankLoad(num_running_reqs=2, decode_moments=[100])], watches, 1.0)
    outputs["b"] += neighbour_outputs
    load = RankLoad(num_running_reqs=running, num_waiting_reqs=waiting, decode_moments=[100 + steps])
    signs.update([load], watches, 2.0)
    assert signs.retracted().get("a") == (1.0 if is_retracted else None)
    outputs["a"] += 1
    assert "a" not in signs.retracted()


@pytest.mark.parametrize(("steps", "passed_over"), [((45, 45), {"old"}), ((45, 15), set()), ((), set())])
def test_a_streamed_request_without_output_is_queued_if_every_dp_rank_has_decoded_meanwhile(steps, passed_over):
    signs = QueueSigns(1000)
    watches = [
        Watch("old", lambda: 0, True, None),
        Watch("not streamed", lambda: 0, False, None),
        Watch("started", lambda: 1, True, None),
    ]
    signs.update([RankLoad(dp_rank=rank, decode_moments=[0]) for rank in range(2)], watches, 1.0)
    watches.append(Watch("new", lambda: 0, True, None))
    signs.update([RankLoad(dp_rank=rank, decode_moments=[count]) for rank, count in enumerate(steps)], watches, 2.0)
    assert signs.passed_over == passed_over


def test_the_share_of_output_that_the_worker_reserves_falls_from_its_last_idle_moment():
    signs = QueueSigns(1000)
    polls = [(1, 5000), (0, 5000), (1, 5300)]
    loads = (
        RankLoad(num_running_reqs=running, num_used_tokens=400, decode_moments=[steps]) for running, steps in polls
    )
    reports = [signs.update([load], [], 0.0)[0] for load in loads]
    middle = (FIRST_NEW_TOKEN_RATIO + LAST_NEW_TOKEN_RATIO) / 2
    assert [each.new_token_ratio for each in reports] == pytest.approx(
        [LAST_NEW_TOKEN_RATIO, FIRST_NEW_TOKEN_RATIO, middle]
    )
    assert reports[-1].free_tokens == 600


def test_our_requests_that_have_ended_since_a_report_are_not_taken_for_those_of_other_clients():
    signs = QueueSigns(1000)
    polls = [(1.0, 7, 5), (2.0, 7, 4), (2.0, 7, 2), (3.0, 4, 2), (4.0, 9, 2)]
    counts = [signs.count_foreign([RankLoad(at, num_running_reqs=running)], ours) for at, running, ours in polls]
    assert counts == [2, 2, 2, 2, 7]
