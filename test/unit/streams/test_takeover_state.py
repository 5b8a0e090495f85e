"""What becomes of each piece of a request's state when another frontend takes the request over."""

from __future__ import annotations

import asyncio
import dataclasses
from typing import Any

import pytest

from kevlar_testing.fakes.actor_world import LENGTH, World, play
from kevlar_testing.fakes.frontend_fakes import str_batch
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.core.in_flight import Call, InFlight
from sglang_kevlar.core.journal import Entry
from sglang_kevlar.core.takeover_state import TakeoverState
from sglang_kevlar.core.weights_identity import WeightsIdentity
from sglang_kevlar.server.in_flight import SglangRequest
from sglang_kevlar.server.outcome import RequestOutcome
from sglang_kevlar.streams.resumable import messages
from sglang_kevlar.streams.resumable.progress import Progress, Recorded
from sglang_kevlar.upstream.adapter import outputs_api

#: All state of a request that is not in `TakeoverState`, by the reason.
NOT_CARRIED = {
    "the new frontend builds it from the HTTP request": """
        Entry: rid prompt_tokens max_new_tokens weights non_resumable_reason bound_to
        SglangRequest: entry outcome call max_new_tokens priority ignores_eos is_probe has_stop_strings is_streamed
        SglangRequest: message attribution_line fast_path _blocks _journal_interval needs_exact_group
        RequestOutcome: path headers has_unchecked_grammar is_unsafe submitted rids media body_bytes kept fast_path
        RequestOutcome: carried end_with_client on_dispatch in_fleet is_retried_by_router
        Call: weights constraint names tokenizes requests adapters
    """,
    "the replay of the recorded outputs and of the recorded end rebuilds it": """
        Entry: delivered
        SglangRequest: ended replayed_tokens
        RequestOutcome: failure cause first_token delivered has_ended
        Call: has_output
    """,
    "it is about the current attempt, and the new frontend begins another one": """
        Entry: attempt started had_token is_progress_presumed
        SglangRequest: cause cached_tokens_on_group found_group_full begun_at recomputed_now worker_meta writer
        SglangRequest: _resent ran_on max_unreported_tokens has_start_report has_linked_media
        Call: begun
    """,
    "it is about the lost frontend's queues, clock or names of replicas, and only steers placement": """
        Entry: was_held handoffs moves
        SglangRequest: preferred_group kv_holder queue_moves left_queues waits_since origin refused_by
        SglangRequest: min_context_tokens may_carry_slowness pod_reports offer
        RequestOutcome: media_turn media_waited_s was_held
        Call: refused
    """,
    "each frontend finds poison requests by its own evidence, and has its own budget of attempts": """
        Entry: strikes ever_started inherited_failovers uncounted_migrations resends
        SglangRequest: tried_until retry budget refusal_to_move
    """,
    "the client's abort or disconnect ends the record, or else the client is still reading": """
        SglangRequest: abort_requested
        RequestOutcome: left
        Call: aborted all_aborted
    """,
    "the next output of a group sets it again": """
        SglangRequest: reasoning_tokens
    """,
    "only relayed requests have it, which are never taken over": """
        Entry: has_begun
        SglangRequest: is_relayed is_lent
    """,
    "it is about an update that the lost frontend has made; the recorded identity says where the request resumes": """
        Entry: spans_update has_older_kv
    """,
}

#: no field has its default
STATE = TakeoverState(
    identity=WeightsIdentity(label="v2", fingerprint="w"),
    adapter_digest="files",
    cached_tokens=7,
    correct_drafts=[0, 2],
    redirects=2,
    recomputed_tokens=40,
    versions=((0, "v1"), (1, "v2")),
    marks={"approximate": "KV was recomputed", "corruption": "an audit has failed", "a later kind": "why"},
)


def attributes_of(request: InFlight) -> set[str]:
    """Also those that have only a default in a class."""
    in_classes = {**vars(InFlight), **vars(SglangRequest)}
    values = {name for name, value in in_classes.items() if not (callable(value) or isinstance(value, property))}
    return set(vars(request)) | {name for name in values if not name.startswith(("__", "_abc"))}


def holder_of(request: InFlight, name: str) -> Any:
    return request.entry if hasattr(request.entry, name) else request


def output(token: int, finished: Any = None) -> Any:
    batch = str_batch(("a", [token], "x", finished))
    outputs_api.set_cached_tokens(batch, 0, STATE.cached_tokens)
    batch.spec_correct_drafts_histogram = [STATE.correct_drafts]
    return batch


def recorded(token: int, state: TakeoverState, finished: Any = None) -> bytes:
    progress = Progress("a")
    messages.write(output(token, finished), {0: progress}, {0: state})
    return progress.arrived.pop().message


async def taken_over(w: World, *outputs: bytes) -> tuple[InFlight, Progress]:
    """A request whose record has been replayed, and what this frontend has recorded of it."""
    record = Recorded([[each] for each in outputs], ended=False, failure=None)
    progress = Progress("a", object(), record)
    w.submit(outcome=RequestOutcome(kept=progress))
    request = w.actor.dispatcher.in_flight["a"]
    for _ in outputs:
        record.want()
        await asyncio.sleep(0.05)
    return request, progress


def test_all_state_of_a_request_is_carried_or_listed_with_a_reason() -> None:
    async def script(w: World) -> None:
        w.submit()
        found = {f"SglangRequest.{name}" for name in attributes_of(w.actor.dispatcher.in_flight["a"])}
        for kind in (Entry, RequestOutcome, Call):
            found |= {f"{kind.__name__}.{field.name}" for field in dataclasses.fields(kind)}
        lines = [line.split() for text in NOT_CARRIED.values() for line in text.strip().splitlines()]
        listed = {f"{kind.removesuffix(':')}.{name}" for kind, *names in lines for name in names}
        carried = {each for each in found if each.partition(".")[2] in TakeoverState.__struct_fields__}
        assert found - carried - listed == set(), "add it to TakeoverState, or to NOT_CARRIED with a reason"
        assert listed - (found - carried) == set(), "remove it from NOT_CARRIED"

    play(script)


@pytest.mark.parametrize("name", TakeoverState.__struct_fields__)
def test_each_field_survives_two_takeovers(name: str) -> None:
    value, record = getattr(STATE, name), []
    assert value != getattr(TakeoverState(), name), "give it a value in STATE"

    async def first(w: World) -> None:
        await w.ready(0)
        progress = Progress("a", object())
        w.submit(outcome=RequestOutcome(kept=progress))
        request = w.actor.dispatcher.in_flight["a"]
        setattr(holder_of(request, name), name, value)
        batch = output(5)
        batch.rids[0] = w.wire()
        w.actor.groups.channels[0].put(batch)
        await asyncio.sleep(0.01)
        record[:] = [each.message for each in progress.arrived]

    async def successor(w: World) -> None:
        request, progress = await taken_over(w, *record)
        assert getattr(holder_of(request, name), name) == value
        record[:] = [each.message for each in progress.arrived]

    for script in (first, successor, successor):
        play(script)


@pytest.mark.parametrize("state", [TakeoverState(redirects=1), TakeoverState(marks={"truncated": "why"})])
def test_a_response_that_had_ended_is_replayed_with_its_marks(state: TakeoverState) -> None:
    async def script(w: World) -> None:
        request, _ = await taken_over(w, recorded(5, state, LENGTH))
        assert w.batches[0].customized_info is not None, "otherwise SGLang does not ask for our metadata"
        assert request.entry.marks == state.marks

    play(script)


def test_migrations_before_a_takeover_are_reported_but_not_counted_for_the_limit() -> None:
    async def script(w: World) -> None:
        await w.ready(0)
        request, progress = await taken_over(w, recorded(5, TakeoverState(redirects=5)))
        progress.recorded.want()
        await asyncio.sleep(0.05)
        assert request.entry.redirects == 6 and w.requests(0) and not w.refusals()

    play(script, KevlarArgs(worker_groups=2, max_redirects=1))
