"""Hosts with the same `CLUSTER_VERSION` must read each other's messages, so their fields are written down here.

A change to these lists after a release needs the next number. Before that release, only bring the lists up to date.
"""

from __future__ import annotations

from typing import get_args

import msgspec

from sglang_kevlar.cluster import protocol, wire
from sglang_kevlar.config.configuration import Flags
from sglang_kevlar.core import resume_state
from sglang_kevlar.core.batch_sizes import BatchSize, LastBatches
from sglang_kevlar.core.causes import Symptom
from sglang_kevlar.core.queue_report import RankReport
from sglang_kevlar.kv.replication import protocol as shadow
from sglang_kevlar.streams.peers import protocol as peers

BY_NAME = """
ShadowCounters ranks to linked lag_tokens lag_ms token_bytes sent_tokens sent_bytes shadowed_tokens saved_tokens
  dropped_tokens resyncs store_tokens store_capacity_tokens inherited_tokens evicted_tokens rejected_frames lookups hits
  promoted_tokens promoted_ahead_tokens audited_blocks wrong_blocks scheduler_cpu_s running_tokens covered_tokens
  checkpoint_bytes checkpoint_interval_tokens link_bytes_per_s link_limited has_backlog
Identity kind name host instance url certificate
Configuration version upstream model model_digest tp pp dtype quantization kv_cache_dtype page_size context_length other
  flags
Flags given agreed decided commits
GroupState epoch phase init_info cause kind failure hang_report recovery worn_s quiet_s primary suspicions pids role
  loads shadow shadow_endpoints shadow_ranks busy hang_state corruption
CorruptionReport keeps_failing difference threshold
HangState has_verdict number snapshots
Snapshot name pid host makes_progress phase state has_answered stacks
Suspicion text symptom
Recovery method reason explanation
FailureFacts site is_from_outside batch exception place exit_status diagnosis is_out_of_memory is_poison is_injected
  has_lost_peer needs_new_launch was_reset probation_s
HangReport epoch summary text
LastBatches running ran_well is_too_large
BatchSize prefill_tokens requests
Setup argv kevlar upstream commits joined_groups
ask session version
told session setup
ask_weights session version rank
weights_at session endpoints
devices session version payload
join session version identity configuration state
welcome session frontend identity lease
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
ReportCorruptionReq report
ShadowPlanReq content target flushing last_flush
CopyKvEarlyReq extra_key cache_salt tokens for_dp_rank
TransferKvReq extra_key cache_salt tokens source room
FetchWeightsReq ticket endpoints timeout weights_id
ServeWeightsReq ticket network
StartedReqOutput recomputed_tokens weight_version first_token is_repeated
QueueReportOutput dp_rank rank added removed
RankReport running queued free_tokens new_token_ratio is_prefilling max_reserved_tokens
CopiedKvOutput missing was_full
RefusedReqOutput request message success
ServeWeightsReqOutput ticket success message busy endpoints
FetchWeightsReqOutput ticket success message busy bytes
ResumeState output_ids cached_tokens input_logprobs_sent correct_drafts versions
ShadowTarget name epoch endpoints
"""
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
#: A frontend cannot decode a report with a symptom that it does not know.
SYMPTOMS = "held_up exiting stalled stalled_outside_pass detokenizer_stalled"


def listed(text: str) -> dict[str, list[str]]:
    return {name: fields for name, *fields in (line.split() for line in text.strip().replace("\n  ", " ").splitlines())}


def messages_by_name() -> dict[str, list[str]]:
    """Messages by their wire tags. A struct that is sent only inside a message has no tag, and is listed by class."""
    kinds = [kind for kind in vars(protocol).values() if isinstance(kind, type) and issubclass(kind, msgspec.Struct)]
    kinds += [shadow.ShadowCounters, Flags, LastBatches, BatchSize]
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


def test_messages_between_frontend_and_group_are_those_of_the_cluster_version() -> None:
    assert protocol.CLUSTER_VERSION == 4, "write the new messages down here"
    assert messages_by_name() == listed(BY_NAME)
    assert messages_by_position() == listed(BY_POSITION)
    assert list(Symptom) == SYMPTOMS.split()


def test_messages_between_peers_are_those_of_the_cluster_version() -> None:
    kinds = (peers.HttpRequest, *get_args(peers.PeerMessage))
    fields = {kind.__struct_config__.tag or kind.__name__: list(kind.__struct_fields__) for kind in kinds}
    assert fields == listed(BETWEEN_PEERS)
