"""Coverage up to the last whole checkpoint, with the geometry of real models on a simulated GPU and link."""

from __future__ import annotations

from collections import Counter
from types import SimpleNamespace

import pytest

from kevlar_testing.real_checkpoints import (
    DEEPSEEK_V4_PRO,
    GEMMA_4_31B,
    GPT_OSS_120B,
    QWEN3_8_27B,
    HybridReplica,
)
from kevlar_testing.real_geometry import LINK_BYTES_PER_S

# isort: split
from sglang.srt.runtime_context import get_context, get_parallel

from kevlar_testing import kv_pools
from kevlar_testing.real_geometry import _DECODE
from sglang_kevlar.kv.replication.description import Slots
from sglang_kevlar.kv.replication.pool_rows import PoolRows
from sglang_kevlar.kv.replication.pools import describe_pool

pytestmark = pytest.mark.gate


@pytest.mark.parametrize("model", [QWEN3_8_27B, DEEPSEEK_V4_PRO, GPT_OSS_120B], ids=lambda each: each.name)
def test_nine_tenths_of_long_contexts_are_covered_and_the_status_says_so(model):
    result = HybridReplica(model).run(6, 32_000, 1000, steps=450)
    assert result.coverage > 0.9
    assert result.reported_coverage == pytest.approx(result.coverage, abs=0.02)


@pytest.mark.parametrize(("link_bytes_per_s", "least"), [(LINK_BYTES_PER_S, 0.9), (3e8, 0.4)], ids=["fast", "slow"])
def test_qwen_is_covered_between_hosts_and_a_slow_link_does_not_spend_itself_on_checkpoints(link_bytes_per_s, least):
    replica = HybridReplica(QWEN3_8_27B)
    replica.link_bytes_per_s = link_bytes_per_s
    assert replica.run(QWEN3_8_27B.streams(9000), 8000, 1000, steps=1500).coverage > least


def test_a_checkpoint_that_exceeds_the_staging_memory_arrives_whole():
    replica = HybridReplica(GEMMA_4_31B)
    assert GEMMA_4_31B.checkpoint_bytes > 3 * replica._sender.staged_bytes
    assert replica.run(1, 8000, 100_000, steps=300).coverage > 0.9


@pytest.mark.parametrize("prompt_tokens", [8219, 31_000])
@pytest.mark.parametrize("model", [QWEN3_8_27B, DEEPSEEK_V4_PRO, GPT_OSS_120B, GEMMA_4_31B], ids=lambda each: each.name)
def test_the_checkpoint_at_the_end_of_a_long_prompt_arrives(model, prompt_tokens):
    """The rows of a chunk fill the staging memory, so they lag when the prefill ends."""
    replica = HybridReplica(model)
    replica.prefill(16_000, 1)
    req = replica.prefill(prompt_tokens, 1000)
    for _ in range(300):
        replica._carry([(req.seqlen, 1)])
        replica._exporter.before_result(SimpleNamespace(reqs=[req], forward_mode=_DECODE))
        replica._process_token(req)
    reusable = replica._stored_tokens(req, limit=prompt_tokens - 2)
    assert prompt_tokens - reusable < replica.checkpoints.interval_tokens


def test_rows_without_their_checkpoint_do_not_count_as_covered():
    replica = HybridReplica(GPT_OSS_120B)
    replica.checkpoints.slots_of = lambda req, position, segment: None
    result = replica.run(2, 2000, 500, steps=90)
    assert len(replica.index) and result.coverage == result.reported_coverage == 0


def test_a_prefill_that_outruns_its_rows_keeps_a_checkpoint_that_they_reach():
    replica = HybridReplica(QWEN3_8_27B)
    assert replica._stored_tokens(replica.prefill(32_000, 1)) >= 8192


def test_the_geometry_of_deepseek_v4_is_that_of_sglangs_pool():
    with get_context().override_server_args(), get_parallel().override(attn_dcp_rank=0):
        description = describe_pool(kv_pools.deepseek_v4([128] + [128, 4] * 30))
    rows, window = (
        Counter(PoolRows(description.only(slots)).buffer_bytes(256)) for slots in (Slots.FULL, Slots.WINDOW)
    )
    assert (rows, window) == (DEEPSEEK_V4_PRO.rows, DEEPSEEK_V4_PRO.window)
