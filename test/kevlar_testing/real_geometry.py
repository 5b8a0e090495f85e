"""The real exporter, sender queue and store index, with the KV geometry of real models on simulated H100s.

The bytes would not fit this machine. So the pool has the model's layers with tiny rows, coverage is counted in the
store's index, and SGLang's copy kernel is a mock that counts its launches.
"""

from __future__ import annotations

import random
import statistics
import time
from array import array
from dataclasses import dataclass
from types import SimpleNamespace
from typing import NamedTuple

import torch
from torch.utils._python_dispatch import TorchDispatchMode

from kevlar_testing.fakes import frontend_fakes  # noqa: F401  (before sglang)

# isort: split
from sglang.srt.mem_cache.memory_pool import MHATokenToKVPool

from kevlar_testing.fakes.scheduler_fakes import TextRequest
from sglang_cpu.pacing import Pace
from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.kv.replication import host_memory, pool_rows
from sglang_kevlar.kv.replication.exporter import Exporter
from sglang_kevlar.kv.replication.index import StoreIndex
from sglang_kevlar.kv.replication.link_state import ShadowLink
from sglang_kevlar.kv.replication.pools import describe_pool
from sglang_kevlar.kv.replication.protocol import Layout, ShadowCounters
from sglang_kevlar.kv.replication.rank import Place
from sglang_kevlar.kv.replication.sender import ShadowSender, _Piece

BLOCK, CHUNK_TOKENS = 16, 8192
FREE_HOST_BYTES = 1800 << 30
#: the defaults of the Helm chart
POD_BYTES_PER_GPU = 64 << 30
POD_SHM_BYTES = 8 << 30
#: what weights and KV take of one GPU
GPU_BYTES = 72e9
#: What a link between hosts carries with four cores on each side: the least that `benchmark/shadow_link.py --threads`
#: gives on an AMD EPYC, rounded down.
LINK_BYTES_PER_S = 2.5e9
_DECODE = SimpleNamespace(is_decode=lambda: True, is_extend=lambda: False)
_EXTEND = SimpleNamespace(is_decode=lambda: False, is_extend=lambda: True)


def empty_host(free_bytes: int = FREE_HOST_BYTES) -> dict[str, int]:
    """A `LaunchPlan.host_budget` in which only the stores take memory."""
    return {"free": free_bytes} | dict.fromkeys(("ranks", "pinned", "hicache", "offloaded", "reserved"), 0)


@dataclass(frozen=True)
class Model:
    name: str
    layers: int
    #: of the keys or the values of one token in one layer of one rank
    row_bytes: int
    tp_size: int
    weight_bytes: float
    active_parameters: float
    page_size: int = 1
    #: whether all ranks have the same KV
    shares_rows: bool = False
    gpu_bytes: float = GPU_BYTES
    #: four fifths of the GPU's memory bandwidth
    gpu_bytes_per_s: float = 2.7e12

    @property
    def layout(self) -> Layout:
        names = dict.fromkeys(("upstream", "model", "shard", "kv_dtype"), "")
        rows = [self.row_bytes * self.page_size] * 2 * self.layers
        return Layout(version=0, page_size=self.page_size, block_tokens=max(BLOCK, self.page_size), rows=rows, **names)

    @property
    def pool_tokens(self) -> int:
        return int((self.gpu_bytes - self.weight_bytes / self.tp_size) / self.layout.token_bytes)

    def streams(self, context_tokens: int) -> int:
        """As many as fill three quarters of the pool."""
        return int(0.75 * self.pool_tokens / context_tokens)

    def store_blocks_in_pod(self) -> int:
        """With one group under the Helm chart's default limits."""
        plan = SimpleNamespace(kevlar=KevlarArgs(worker_groups=1), ranks=range(self.tp_size))
        plan.host_budget = empty_host(self.tp_size * POD_BYTES_PER_GPU) | {
            "ranks": self.tp_size * host_memory.RANK_BYTES,
            "pinned": self.tp_size * host_memory.PINNED_BYTES,
            "has_own_limit": True,
            "shared_memory": POD_SHM_BYTES,
        }
        rows = SimpleNamespace(replicated=False, capacity_tokens=self.pool_tokens)
        return Place(plan, None, 0, 1, 0, rows, self.layout, weight_bytes=self.weight_bytes).store_blocks

    def store_blocks(self, free_bytes: int = FREE_HOST_BYTES, **flags) -> int:
        """With as many groups as fit eight GPUs."""
        kevlar, ranks = KevlarArgs(worker_groups=8 // self.tp_size, **flags), range(self.tp_size)
        plan = SimpleNamespace(kevlar=kevlar, ranks=ranks, host_budget=empty_host(free_bytes))
        rows = SimpleNamespace(replicated=False, capacity_tokens=self.pool_tokens)
        return Place(plan, None, 0, 1, 0, rows, self.layout).store_blocks


QWEN3_8B = Model("Qwen3-8B", 36, 2048, 1, 16.4e9, 8.2e9)
LLAMA_70B = Model("Llama 70B, TP8", 80, 256, 8, 141e9, 70.6e9)
QWEN3_235B = Model("Qwen3-235B in FP8, TP4", 94, 256, 4, 236e9, 22e9)
#: On H200s. A token has 656 bytes of latent KV in fp8 and 132 of index keys in each layer; a row here is half of that.
DEEPSEEK_V3_2 = Model("DeepSeek V3.2, TP8", 61, (656 + 132) // 2, 8, 690e9, 37e9, 64, True, 130e9)
#: On H200s, with 1,152 bytes of latent KV in bf16. All layers count as having index keys, and attention as free.
GLM_5_3 = Model("GLM-5.3, TP8", 78, (1152 + 132) // 2, 8, 755e9, 40e9, 64, True, 130e9, 3.8e12)


class Result(NamedTuple):
    #: shares of the running requests' KV: in the store, and as the exporter reports it
    coverage: float
    reported_coverage: float
    #: the share of the sent blocks of running requests that the store refused, or evicted while they ran
    wasted: float
    #: CPU time in the exporter, prefills included, for each decode step
    seconds_per_step: float
    #: in simulated time, prefills included: what the rank sends, and what the replica decodes
    bytes_per_s: float
    tokens_per_s: float
    #: the share of the running requests' KV that belongs to requests of which the store has three quarters or more
    whole: float


class Launches(TorchDispatchMode):
    """Counts the operations that would be kernels on a GPU."""

    count = 0

    def __torch_dispatch__(self, function, types, args=(), kwargs=None):
        self.count += not function.is_view and "empty" not in str(function)
        return function(*args, **(kwargs or {}))

    def mock_kernel(self, *_) -> None:
        self.count += 1


class _Request(TextRequest):
    input_embeds = positional_embed_overrides = beam_group = session = extra_key = cache_salt = None
    skip_radix_cache_insert = is_retracted = False
    sampling_params = SimpleNamespace(custom_params=None)
    kv = SimpleNamespace(holds_kv=True, req_pool_idx=0)

    def finished(self) -> bool:
        return self.finished_reason is not None


class SimulatedReplica:
    """The first rank of a replica under load, and the store of its target."""

    link_bytes_per_s = LINK_BYTES_PER_S

    def __init__(self, rows, layout: Layout, store_blocks: int, pace: Pace, tp_size: int) -> None:
        self._rows, self._layout, self._pace, self._tp_size = rows, layout, pace, tp_size
        self.index, self._counters = StoreIndex(store_blocks), ShadowCounters()
        self._sender = sender = ShadowSender("", (0, 1, 0), layout, 0, None, self._counters)
        sender.link, sender._parcel_blocks = ShadowLink(1), max(1, sender.window_bytes // 4 // layout.block_bytes)
        sender.link.capacity = self.index.capacity
        slots = torch.zeros(1, 200_000, dtype=torch.int32)
        self._exporter = self._make_exporter(slots)
        self._exporter._cached = lambda sequence: slots[0, : len(sequence.tokens)]
        self._exporter.set_content("weights")
        self._chance = random.Random(1)
        self._requests = self._sent = self._wasted = 0
        self._cpu_s = self._credit_bytes = self._simulated_s = self._now = 0.0
        #: by key: the running sequence that sent the block
        self._senders = {}

    def _make_exporter(self, slots: torch.Tensor) -> Exporter:
        return Exporter(self._rows, self._layout.block_tokens, slots, None, self._sender, 64, self._counters)

    def prefill(self, prompt_tokens: int, output_tokens: int) -> _Request:
        self._requests += 1
        prompt = array("q", [self._requests]) * prompt_tokens
        req = _Request(rid=str(self._requests), origin_input_ids=prompt, output_ids=array("q"), wanted=output_tokens)
        self._exporter.begin(req)
        for cached in range(0, prompt_tokens, CHUNK_TOKENS):
            new = min(CHUNK_TOKENS, prompt_tokens - cached)
            self._carry([(cached, new)])
            batch = SimpleNamespace(reqs=[req], forward_mode=_EXTEND, prefix_lens=[cached], extend_lens=[new])
            self._process_chunk(req, batch, cached + new)
        req.output_ids.append(1)
        return req

    def _process_chunk(self, req: _Request, batch, with_kv: int) -> None:
        self._timed(self._exporter.before_result, batch)

    def _process_token(self, req: _Request) -> None:
        req.output_ids.append(1)
        req.finished_reason = "length" if len(req.output_ids) >= req.wanted else None

    def _stored_tokens(self, req: _Request) -> int:
        return self._layout.block_tokens * self.index.longest(req.kevlar_sequence.chain.keys)

    def run(self, streams: int, prompt_tokens: int, output_tokens: int, steps: int) -> Result:
        """Lengths vary by half in both directions, and prompts share no prefix. The first third is not counted."""
        running, coverage, whole, reported, warm_up = [], [], [], [], steps // 3
        for step in range(steps):
            while len(running) < streams:
                prompt, output = (int(each * self._chance.uniform(0.5, 1.5)) for each in (prompt_tokens, output_tokens))
                running.append(self.prefill(prompt, output if step else self._chance.randint(1, output)))
            contexts = [len(req.origin_input_ids) + len(req.output_ids) for req in running]
            self._carry([(context, 1) for context in contexts])
            if step < warm_up:
                self._cpu_s, self._simulated_s, sent_in_warm_up = 0.0, 0.0, self._sent
            elif step % 25 == 0:
                stored = list(zip(map(self._stored_tokens, running), contexts, strict=True))
                coverage.append(sum(tokens for tokens, _ in stored) / sum(contexts))
                whole.append(sum(context for tokens, context in stored if tokens >= 0.75 * context) / sum(contexts))
                reported.append(self._counters.covered_tokens / sum(contexts))
            batch = SimpleNamespace(reqs=running, forward_mode=_DECODE)
            self._timed(self._exporter.before_result, batch)
            for req in running:
                self._process_token(req)
            running = [req for req in running if not req.finished()]
        shares = statistics.mean(coverage), statistics.mean(reported), self._wasted / max(1, self._sent)
        counts = (self._sent - sent_in_warm_up) * self._layout.block_bytes, streams * (steps - warm_up)
        rates = (each / self._simulated_s for each in counts)
        return Result(*shares, self._cpu_s / (steps - warm_up), *rates, statistics.mean(whole))

    def _timed(self, hook, batch) -> None:
        began = time.thread_time()
        hook(batch)
        self._cpu_s += time.thread_time() - began

    def _carry(self, rows: list[tuple[int, int]]) -> None:
        """What the sender's and the store's threads do during one forward pass."""
        pass_s = self._pace.pass_s(rows, 1 / self._tp_size)
        self._simulated_s += pass_s
        self._now += pass_s
        self._credit_bytes = min(0, self._credit_bytes) + self.link_bytes_per_s * pass_s
        while self._sender._queue and self._credit_bytes > 0:
            link, item = self._sender._queue.popleft()
            if isinstance(item, _Piece):
                for sequence, first, last in item.spans:
                    size = (last - first) * self._layout.block_bytes
                    self._credit_bytes -= size
                    self._sender._staged -= size
                    for block in range(first, last):
                        self._store(link, sequence, block, item.runs)
                    link.acknowledged_bytes += size
                    self._sender._measure_speed(link, self._now - self._credit_bytes / self.link_bytes_per_s)
            elif item.discard:
                link.known.difference_update(self.index.discard(item.request))
            else:
                self.index.end_live(item.request)

    def _store(self, link: ShadowLink, sequence, block: int, runs: bool) -> None:
        chain = sequence.chain
        key, gone = chain.keys[block], []
        self._sent, self._senders[key] = self._sent + 1, sequence
        if key not in self.index:
            slot, gone = self.index.add(key, chain.parent_of(block), 0, b"", (None, None), runs)
            gone += [key] if slot is None else []
        if runs and key in self.index:
            self.index.extend_live(sequence.request, key)
        link.known.difference_update(gone)
        self._wasted += sum(self._senders.pop(each).runs for each in gone)


class Replica(SimulatedReplica):
    def __init__(self, model: Model, in_pod: bool = False, **flags) -> None:
        pace = Pace(
            parameters=model.active_parameters,
            weight_bytes=model.weight_bytes,
            kv_bytes_per_token=model.layout.token_bytes * model.tp_size,
            flops_per_s=500e12,
            bytes_per_s=model.gpu_bytes_per_s,
        )
        shape = {"head_num": 1, "head_dim": 4, "layer_num": model.layers}
        pool = MHATokenToKVPool(64, 1, torch.bfloat16, device="cpu", enable_memory_saver=False, **shape)
        rows = pool_rows.PoolRows(describe_pool(pool))
        rows.capacity_tokens, self.launches = model.pool_tokens, Launches()
        rows.kernel = pool_rows.CopyKernel(self.launches.mock_kernel, rows.buffers)
        super().__init__(
            rows,
            model.layout,
            model.store_blocks_in_pod() if in_pod else model.store_blocks(**flags),
            pace,
            model.tp_size,
        )


def launches_per_copy(model: Model) -> int:
    replica = Replica(model)
    with replica.launches:
        replica.prefill(128, 1)
    return replica.launches.count
