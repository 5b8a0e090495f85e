"""Frontends and groups of different versions are compatible as long as `CLUSTER_VERSION` is the same.

Each message is listed here with the fields that it had when this protocol version was introduced. A message in
`BY_NAME` is sent with its field names, and unknown fields are rejected: a new field may only be sent when it differs
from its default (`omit_defaults`), or else needs a new protocol version. A message in `BY_POSITION` is sent as an
array: a new field must come last and have a default. `ShadowCounters`, `Flags`, `HangReport`, and `FailureFacts`
with its parts ignore unknown fields.
"""

from __future__ import annotations

from typing import get_args

import msgspec

from sglang_kevlar.cluster import protocol, wire
from sglang_kevlar.core import resume_state
from sglang_kevlar.core.batch_sizes import BatchRecord, BatchSize
from sglang_kevlar.core.queue_report import RankReport
from sglang_kevlar.kv.replication import protocol as shadow
from sglang_kevlar.streams.peers import protocol as peers

BY_NAME = """
ShadowCounters ranks to linked lag_tokens lag_ms token_bytes sent_tokens sent_bytes shadowed_tokens saved_tokens
  dropped_tokens resyncs store_tokens store_capacity_tokens inherited_tokens evicted_tokens rejected_frames lookups hits
  promoted_tokens promoted_ahead_tokens audited_blocks wrong_blocks scheduler_cpu_s running_tokens covered_tokens
  checkpoint_bytes checkpoint_interval_tokens link_bytes_per_s link_limited
Identity kind name host instance url
Configuration version upstream model model_digest tp pp dtype quantization kv_cache_dtype page_size context_length other
  flags
Flags given agreed decided commits
GroupState epoch phase init_info cause kind primary suspicions pids role loads shadow shadow_endpoints shadow_ranks busy
FailureFacts site is_from_outside batch exception place exit_status diagnosis is_out_of_memory is_poison is_injected
  has_lost_peer needs_new_launch was_reset probation_s
HangReport epoch summary text
BatchRecord running ran_well is_too_large
BatchSize prefill_tokens requests
Setup argv kevlar
ask session version
told session setup
ask_weights session rank
weights_at session endpoints
devices session payload
join session version identity configuration state
welcome session frontend identity lease reads_queue_reports
refused session reason retry_s
state session number state
requests session number epoch payload more
outputs session number epoch payload
kill session number epoch cause planned
beat session number seen
leave session number reason
over session reason
"""
BY_POSITION = """
ResumedGenerateReqInput resume
SwitchFeaturesReq switches
ShadowPlanReq content target flushing
CopyKvEarlyReq extra_key cache_salt tokens arrives
TransferKvReq extra_key cache_salt tokens source room
FetchWeightsReq ticket endpoints timeout
ServeWeightsReq ticket network
StartedReqOutput recomputed_tokens
QueueReportOutput dp_rank rank added removed
RankReport running queued free_tokens new_token_ratio is_prefilling max_reserved_tokens
CopiedKvOutput missing
RefusedReqOutput request message success
ServeWeightsReqOutput ticket success message busy endpoints
FetchWeightsReqOutput ticket success message busy bytes
ResumeState output_ids cached_tokens input_logprobs_sent correct_drafts
ShadowTarget name epoch endpoints
"""
#: By name too, but under `PEER_VERSION`.
BETWEEN_PEERS = """
HttpRequest method path query headers body root_path
opened rid principal stream_id key before request
yielded rid principal number offset messages
ended rid principal failure
alone rid principal why
dropped rid principal why
complete
taken count
"""


def listed(text: str) -> dict[str, list[str]]:
    return {name: fields for name, *fields in (line.split() for line in text.strip().replace("\n  ", " ").splitlines())}


def messages_by_name() -> dict[str, list[str]]:
    """Messages by their wire tags. A struct that is sent only inside a message has no tag, and is listed by class."""
    kinds = [kind for kind in vars(protocol).values() if isinstance(kind, type) and issubclass(kind, msgspec.Struct)]
    kinds += [shadow.ShadowCounters, BatchRecord, BatchSize]
    return {
        kind.__struct_config__.tag or kind.__name__: list(kind.__struct_fields__)
        for kind in kinds
        if not kind.__name__.startswith("_")
    }


def messages_by_position() -> dict[str, list[str]]:
    """Only our messages. SGLang's messages depend on the SGLang version, which is the same on both sides."""
    kinds = [kind for kind in (*wire._TO_GROUP, *wire._FROM_GROUP) if kind.__module__.startswith("sglang_kevlar")]
    return {kind.__name__: list(getattr(kind, "__annotations__", {})) for kind in (*kinds, RankReport)} | {
        kind.__name__: list(kind.__struct_fields__) for kind in (resume_state.ResumeState, shadow.ShadowTarget)
    }


def test_wire_messages_are_compatible_with_cluster_version_1() -> None:
    assert protocol.CLUSTER_VERSION == 1, "write the new messages down here"
    assert messages_by_name() == listed(BY_NAME)
    now = messages_by_position()
    assert now.keys() == listed(BY_POSITION).keys()
    for name, before in listed(BY_POSITION).items():
        assert now[name][: len(before)] == before, name


def test_messages_between_peers_are_those_of_the_peer_version() -> None:
    assert protocol.PEER_VERSION == "0.2.0", "write the new messages down here"
    kinds = (peers.HttpRequest, *get_args(peers.PeerMessage))
    fields = {kind.__struct_config__.tag or kind.__name__: list(kind.__struct_fields__) for kind in kinds}
    assert fields == listed(BETWEEN_PEERS)


def test_a_welcome_for_an_older_group_has_no_new_field() -> None:
    welcome = protocol.WelcomeMessage(session="s", frontend="f", lease=3.0)
    assert msgspec.msgpack.decode(protocol.encode(welcome)).keys() == {"type", "session", "frontend", "lease"}


def test_the_record_of_an_older_host_gets_its_crash_and_its_diagnosis_from_the_text() -> None:
    def facts(kind: str, cause: str, **record: object):
        info = {"failure_facts": {"site": "rank", **record}}
        return protocol.GroupState(epoch=1, phase="down", kind=kind, cause=cause, init_info=info).failure_facts()

    assert facts("exit", "rank0 exited").signature and not facts("hang", "rank0 hangs").signature
    assert facts("exit", "the feature kv-audit has failed: rank0 exited").diagnosis.feature == "kv-audit"
    assert facts("exit", "a GPU has failed: a client's words", exit_status=1).diagnosis is None
