"""A request of which the client has nothing starts again when it cannot be resumed, whatever the reason."""

from __future__ import annotations

import asyncio
from unittest.mock import Mock

import pytest

from kevlar_testing.fakes.actor_world import World, play
from kevlar_testing.fakes.frontend_fakes import str_batch
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.takeover_state import TakeoverState
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.streams.resumable import messages
from sglang_kevlar.streams.resumable.progress import Progress, Recorded
from sglang_kevlar.worker.messages import resume_of

#: what a new group may send first, instead of the delivered text "x" and more
FAILED_RESUMES = {
    "refused": ([], "", {"type": "abort", "status_code": 503, "message": "cannot be resumed"}),
    "invalid": ([], "", {"type": "abort", "status_code": 400, "message": "too long"}),
    "other-text": ([6], "yz", None),
}


async def fail_over(w: World, stream: bool, kept: Progress | None = None) -> None:
    """Request "a" has a token from group 0, and is to resume on group 1."""
    w.forget_output = w.text.pop
    await w.ready(0, 1)
    w.submit(stream=stream, outcome=None if kept is None else RequestOutcome(kept=kept))
    await w.output(0, (w.wire(), [5], "x", None))
    w.lose(0)
    await asyncio.sleep(1)
    assert resume_of(w.inputs[1][-1]) is not None


@pytest.mark.parametrize("how", FAILED_RESUMES)
def test_whole_response_starts_again(how: str) -> None:
    async def script(w: World) -> None:
        await fail_over(w, stream=False)
        await w.output(1, (w.wire(), *FAILED_RESUMES[how]))
        assert resume_of(w.inputs[1][-1]) is None and w.inputs[1][-1].rid == w.wire()
        assert w.actor.journal.get("a").redirects == 1
        await w.output(1, (w.wire(), [7], "new", {"type": "length"}))
        assert w.text["a"] == "new" and not w.aborted and not len(w.actor.journal)

    play(script)


@pytest.mark.parametrize("how", FAILED_RESUMES)
@pytest.mark.parametrize("frontend", ["alone", "with-peers", "successor"])
def test_whole_response_with_an_idempotency_key_starts_again_and_peers_get_only_the_new_output(
    how: str, frontend: str
) -> None:
    async def script(w: World) -> None:
        record = None if frontend == "alone" else Mock()
        progress = Progress("a", record, Recorded([], False, None) if frontend == "successor" else None)
        await fail_over(w, stream=False, kept=progress)
        await w.output(1, (w.wire(), *FAILED_RESUMES[how]))
        assert not w.refusals()
        await w.output(1, (w.wire(), [7], "new", {"type": "length"}))
        assert w.text["a"] == "new" and not w.aborted
        for_peers = [messages.read(each.message)[0].output_strs for each in progress.arrived]
        assert for_peers == ([] if record is None else [["new"]])

    play(script)


def test_whole_response_that_a_lost_frontend_has_recorded_does_not_start_again() -> None:
    async def script(w: World) -> None:
        w.forget_output = w.text.pop
        await w.ready(0)
        first = messages.encode(str_batch(("a", [5], "x", None)), TakeoverState(redirects=1))
        recorded = Recorded([[first, b"malformed"]], False, None)
        w.submit(stream=False, outcome=RequestOutcome(kept=Progress("a", None, recorded)))
        recorded.want()
        await asyncio.sleep(1)
        assert w.refusals() == {"a": "not_continuable"} and not w.requests(0)

    play(script)


def test_stream_whose_client_has_a_token_fails() -> None:
    async def script(w: World) -> None:
        await fail_over(w, stream=True)
        await w.output(1, (w.wire(), *FAILED_RESUMES["refused"]))
        assert w.refusals() == {"a": "not_continuable"}

    play(script)


def test_request_starts_again_at_most_max_redirects_times() -> None:
    async def script(w: World) -> None:
        await fail_over(w, stream=False)
        for _ in range(3):
            assert not w.refusals()
            await w.output(1, (w.wire(), *FAILED_RESUMES["refused"]))
            if not w.refusals():
                await w.output(1, (w.wire(), [5], "x", None))
        assert w.refusals() == {"a": "not_continuable"}

    play(script, KevlarArgs(worker_groups=2, max_redirects=2))
