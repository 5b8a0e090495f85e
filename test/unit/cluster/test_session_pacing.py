"""A request that SGLang refuses leaves its client session unchanged."""

from __future__ import annotations

from array import array
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes.frontend_fakes import SamplingParams, tokenized
from kevlar_testing.release_lines import IS_0_5, from_sglang, only_on
from sglang_kevlar.worker.messages import CloseSessionsReq
from sglang_kevlar.worker.scheduler import KevlarScheduler

# isort: split
from sglang.srt.managers.io_struct import OpenSessionReqInput, SessionParams
from sglang.srt.managers.schedule_batch import Req
from sglang.srt.runtime_context import get_parallel
from sglang.srt.session.session_controller import SessionController

if IS_0_5:
    from sglang_kevlar.upstream.v0_5.sessions import TurnSession
else:  # later releases need no guard, and these tests show it
    from sglang.srt.session.session_controller import Session as TurnSession


@pytest.fixture(autouse=True)
def first_rank() -> Iterator[None]:
    with get_parallel().override(tp_rank=0):
        yield


def create(session: TurnSession, name: str, **params: Any) -> Req:
    sampling = SamplingParams(max_new_tokens=4)
    sampling.normalize(None)
    fields = {"sampling_params": sampling, "session_params": SessionParams(id="s", **params)}
    return session.create_req(tokenized(name, [5, 6], **fields), None, 100)


def finish(req: Req) -> None:
    req.finished_reason = from_sglang("FINISH_LENGTH")(0)


@pytest.mark.parametrize("refused", [{}, {"replace": True}, {"offset": 1}, {"drop_previous_output": True}])
def test_a_refused_turn_does_not_end_the_running_one(refused: dict[str, Any]) -> None:
    session = TurnSession(100, "s", streaming=True)
    running = create(session, "one")
    second = create(session, "two", **refused)
    assert second.to_finish is not None and second.session is None
    assert running.session is session and running.to_finish is None
    assert create(session, "three").to_finish is not None, "the first one still runs"


@only_on("v0_5", "later releases refuse `replace`")
def test_replace_without_a_rid_drops_all_requests_of_the_session() -> None:
    session = TurnSession(100, "s")
    finish(create(session, "one"))
    finish(create(session, "two", rid="one"))
    running = create(session, "three", rid="two")
    create(session, "other root")
    anew = create(session, "four", replace=True)
    assert running.to_finish is not None and anew.to_finish is None
    assert list(session.req_nodes) == ["four"] and list(anew.origin_input_ids) == [5, 6]


def test_all_sessions_of_an_earlier_frontend_are_closed() -> None:
    released: list[str] = []
    scheduler: Any = KevlarScheduler.__new__(KevlarScheduler)
    scheduler.enable_session_radix_cache = False
    tree = SimpleNamespace(release_radix_session=lambda name: None, release_session=released.append)
    scheduler.session_controller = SessionController(tree)
    for name in ("one", "two"):
        scheduler.session_controller.open(OpenSessionReqInput(capacity_of_str_len=1, session_id=name, streaming=True))
    scheduler.close_sessions(CloseSessionsReq())
    assert released == ["one", "two"] and not scheduler.session_controller.sessions


@only_on("v0_5", "later releases refuse such a turn themselves; see test_images")
def test_a_turn_cannot_begin_in_the_middle_of_an_image() -> None:
    from sglang_kevlar.upstream.v0_5 import sessions

    session = TurnSession(100, "s")
    earlier = create(session, "one")
    earlier.origin_input_ids = array("q", range(8))
    finish(earlier)
    earlier.multimodal_inputs = SimpleNamespace(mm_items=[SimpleNamespace(offsets=[(1, 4)])])
    for inside in (1, 4, -4):
        with pytest.raises(ValueError, match="after the media of the session, which end at token 4"):
            create(session, "two", rid="one", offset=inside)
    assert list(session.req_nodes) == ["one"]
    for behind in (5, -3):
        sessions._check_media(earlier, behind)
