"""A KV pool on a device, with the CUDA streams of a scheduler."""

from __future__ import annotations

import torch

from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang.srt.mem_cache.memory_pool import MHATokenToKVPool  # noqa: E402

from sglang_kevlar.kv.replication.pool_rows import PoolRows  # noqa: E402
from sglang_kevlar.kv.replication.pools import describe_pool  # noqa: E402

SLOTS, LAYERS, TOKENS = 256, 3, 64
#: cycles of the device, about half a second
PASS = 10**9


class World:
    def __init__(self, device: int = 0) -> None:
        self.device = torch.device("cuda", device)
        torch.cuda.set_device(self.device)
        self.forward, self.schedule = torch.cuda.Stream(), torch.cuda.Stream()
        shape = dict(head_num=2, head_dim=8, layer_num=LAYERS, device="cuda", enable_memory_saver=False)
        self.pool = MHATokenToKVPool(SLOTS, 1, torch.bfloat16, **shape)
        for buffer in (*self.pool.k_buffer, *self.pool.v_buffer):
            buffer.normal_()
        self.rows = PoolRows(describe_pool(self.pool), self.forward)
        torch.cuda.synchronize()

    def held(self, slots: list[int]) -> list[torch.Tensor]:
        return [buffer[slots].cpu() for buffer in (*self.pool.k_buffer, *self.pool.v_buffer)]

    def begin_pass(self) -> None:
        with torch.cuda.stream(self.forward):
            torch.cuda._sleep(PASS)

    def go_on(self) -> None:
        """The scheduler's next step, with tensors of its own."""
        for tokens in (TOKENS, 2, 1):
            _ = [torch.full((tokens,), SLOTS - 1, device=self.device) for _ in range(100)]
        torch.cuda.current_stream().synchronize()
