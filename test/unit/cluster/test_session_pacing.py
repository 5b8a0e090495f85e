"""A request that SGLang refuses leaves its client session unchanged."""

from __future__ import annotations

from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest

from kevlar_testing.fakes.frontend_fakes import SamplingParams, tokenized
from sglang_kevlar.worker.messages import CloseSessionsReq
from sglang_kevlar.worker.scheduler import KevlarScheduler

# isort: split
from sglang.srt.managers.io_struct import OpenSessionReqInput, SessionParams
from sglang.srt.managers.schedule_batch import Req
from sglang.srt.runtime_context import get_parallel
from sglang.srt.session.session_controller import Session, SessionController


@pytest.fixture(autouse=True)
def first_rank() -> Iterator[None]:
    with get_parallel().override(tp_rank=0):
        yield


def create(session: Session, name: str, **params: Any) -> Req:
    sampling = SamplingParams(max_new_tokens=4)
    sampling.normalize(None)
    fields = {"sampling_params": sampling, "session_params": SessionParams(id="s", **params)}
    return session.create_req(tokenized(name, [5, 6], **fields), None, 100)


@pytest.mark.parametrize("refused", [{}, {"replace": True}, {"offset": 1}, {"drop_previous_output": True}])
def test_a_refused_turn_does_not_end_the_running_one(refused: dict[str, Any]) -> None:
    session = Session(100, "s", streaming=True)
    running = create(session, "one")
    second = create(session, "two", **refused)
    assert second.to_finish is not None and second.session is None
    assert running.session is session and running.to_finish is None
    assert create(session, "three").to_finish is not None, "the first one still runs"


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
