"""For any sequence of requests, the pages of running requests have the hashes of their tokens."""

import os
import random
from types import SimpleNamespace

import numpy as np
import pytest
import torch

from kevlar_testing.fakes.scheduler_fakes import TextRequest
from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.mem_cache.allocator import PagedTokenToKVPoolAllocator, TokenToKVPoolAllocator  # noqa: E402
from sglang.srt.model_executor.forward_batch_info import ForwardMode  # noqa: E402
from sglang.srt.speculative.spec_info import SpeculativeAlgorithm  # noqa: E402

from sglang_kevlar.kv.persistent.host_pool import HostPool  # noqa: E402
from sglang_kevlar.kv.persistent.memory import PoolMemory  # noqa: E402
from sglang_kevlar.kv.persistent.namespaces import Namespace  # noqa: E402
from sglang_kevlar.kv.persistent.page_hashes import hashes_behind, rows_of  # noqa: E402
from sglang_kevlar.runtime.processes import persistent_memory  # noqa: E402

REQUESTS, LONGEST, SLOTS = 6, 64, 4000


class Rank:
    """Allocates slots as SGLang does, and computes nothing."""

    def __init__(self, path, seed, page):
        self.chance, self.page, self.begun = random.Random(seed), page, 0
        size = [SLOTS, page] if page > 1 else [SLOTS]
        kind = PagedTokenToKVPoolAllocator if page > 1 else TokenToKVPoolAllocator
        kv = SimpleNamespace(k_buffer=[], v_buffer=[])
        self.allocator = kind(*size, torch.float32, "cpu", kv, False)
        self.slots = torch.zeros(REQUESTS, LONGEST + page, dtype=torch.int32)
        rows = SimpleNamespace(req_to_token=self.slots)
        scheduler = SimpleNamespace(
            page_size=page, tree_cache=None, token_to_kv_pool_allocator=self.allocator, req_to_token_pool=rows
        )
        scheduler.spec_algorithm = SpeculativeAlgorithm.NONE
        self.pool = HostPool(scheduler, PoolMemory(path), "model", lambda numbers: numbers)
        self.pool.follow("weights")
        self.running = []
        #: for each page, the weights that computed its KV
        self.computed_by = {}
        self.changed = False

    def request(self, row):
        """Some requests start with the pages of another request."""
        self.begun += 1
        shared = self.chance.choice(self.running) if self.running and self.chance.random() < 0.5 else None
        cached = self.chance.randrange(len(shared.origin_input_ids) // self.page + 1) * self.page if shared else 0
        prompt = [self.chance.randrange(3) for _ in range(self.chance.randint(1, 20))]
        custom = {"kevlar_shadow": False} if self.chance.random() < 0.2 else None
        if shared:
            self.slots[row, :cached] = self.slots[shared.kv.req_pool_idx, :cached]
            prompt = shared.origin_input_ids[:cached] + prompt
            if cached and custom is None and self.chance.random() < 0.3:
                # As if loaded from HiCache's host tier.
                self.pool._hashes.forget(self.slots[row, :1].numpy() // self.page)
        return TextRequest(
            rid=str(self.begun), origin_input_ids=prompt, output_ids=[], finished=lambda: False, is_retracted=False,
            kv=SimpleNamespace(req_pool_idx=row, holds_kv=True), input_embeds=None, positional_embed_overrides=None,
            beam_group=None, skip_radix_cache_insert=False, session=None, extra_key=None, cache_salt=None,
            sampling_params=SimpleNamespace(custom_params=custom), cached=cached, held=cached,
        )  # fmt: skip

    def step(self):
        free = set(range(REQUESTS)) - {req.kv.req_pool_idx for req in self.running}
        new = [self.request(row) for row in sorted(free) if self.chance.random() < 0.3]
        self.running += new
        batch = SimpleNamespace(
            forward_mode=ForwardMode.EXTEND if new else ForwardMode.DECODE, reqs=new or [*self.running],
            spec_algorithm=SpeculativeAlgorithm.NONE, prefix_lens=[req.cached for req in new],
            extend_lens=[len(req.origin_input_ids) - req.cached for req in new],
        )  # fmt: skip
        for req in batch.reqs:
            while req.held < length(req):
                slots = self.allocator.alloc(self.page)
                self.slots[req.kv.req_pool_idx, req.held : req.held + self.page] = slots
                self.computed_by[int(slots[0]) // self.page] = self.pool.content
                req.held += self.page
        rows = [req.kv.req_pool_idx for req in batch.reqs]
        batch.out_cache_loc = self.slots[rows, [length(req) - 1 for req in batch.reqs]]
        self.pool.end_pass(batch, None, self.pool.begin_pass(batch))
        for req in batch.reqs:
            self.judge(req)
            req.output_ids.append(self.chance.randrange(3))
        for req in [*self.running]:
            if length(req) > LONGEST - 2 or self.chance.random() < 0.05:
                self.running.remove(req)

    def judge(self, req):
        pages = self.slots[req.kv.req_pool_idx, : length(req) // self.page * self.page : self.page].numpy() // self.page
        if req.sampling_params.custom_params:
            assert not hasattr(req, "kevlar_hashed")
            return
        rows = rows_of(np.array(req.origin_input_ids + req.output_ids), self.page, 0)
        found = [self.pool._hashes.hash_of(page) for page in pages]
        weights = [self.computed_by[page] for page in pages.tolist()]
        right = [
            page_hash if weights[: number + 1] == weights[:1] * (number + 1) else None
            for number, page_hash in enumerate(hashes_behind(Namespace(*weights[:1], None, None).hash, rows))
        ] if weights else []  # fmt: skip
        if self.changed:
            assert all(each in (None, one) for each, one in zip(found, right, strict=True))
        else:
            assert found == right


def length(req):
    return len(req.origin_input_ids) + len(req.output_ids)


@pytest.fixture
def path(tmp_path):
    (descriptor,) = persistent_memory.create(f"{tmp_path}/pools", ["g0.rank0"])
    yield f"{tmp_path}/pools/g0.rank0"
    os.close(descriptor)


@pytest.mark.parametrize("page", [1, 4])
@pytest.mark.parametrize("seed", range(4))
def test_all_full_pages_of_running_requests_have_hashes(path, page, seed):
    rank = Rank(path, seed, page)
    for _ in range(60):
        rank.step()
    assert rank.begun > 15


@pytest.mark.parametrize("page", [1, 4])
def test_kv_of_new_weights_is_not_hashed_after_a_prefix_of_older_weights(path, page):
    """Otherwise a group that still has the older weights would accept that KV as its own."""
    rank = Rank(path, 5, page)
    for number in range(60):
        if number == 20:
            rank.pool.follow("")
            rank.pool.follow("new weights")
            rank.changed = True
        rank.step()


def test_pages_after_one_that_lost_its_hash_are_not_hashed(path):
    rank = Rank(path, 1, 1)
    for number in range(30):
        rank.step()
        for req in rank.running:
            if number == 5 and hasattr(req, "kevlar_hashed"):
                req.kevlar_hashed.last = b""  # as when the page was reallocated before the end of the pass
                rank.changed = True
    assert rank.changed
