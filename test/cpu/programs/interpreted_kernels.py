"""Compares the CPU platform's draft tree functions with the SGLang GPU kernels that they replace.

A program for `test_speculation_kernels.py`. Triton runs kernels on a CPU if TRITON_INTERPRET is set before anything
imports it.
"""

from __future__ import annotations

import torch
from sglang.kernels.ops.speculative import cache_locs as locs
from sglang.kernels.ops.speculative import eagle, spec_tree

from sglang_cpu.speculation import slots, trees


def drafted(topk: int, steps: int, n: int, requests: int) -> tuple[torch.Tensor, torch.Tensor]:
    """The list of parents and the selected drafts, as SGLang's draft worker builds them from random scores."""
    torch.manual_seed(0)
    scores = torch.rand(requests, topk)
    every, parents = [scores.unsqueeze(1)], [torch.arange(-1, topk).expand(requests, -1)]
    for step in range(1, steps):
        behind = scores.unsqueeze(2) * torch.rand(requests, topk, topk)
        scores, chosen = behind.flatten(1).topk(topk)
        every.append(behind)
        parents.append(chosen + topk * topk * (step - 1) + topk)
    selected = torch.cat(every, 1).flatten(1).topk(n - 1).indices.sort().values
    return torch.cat(parents[:-1], 1) if steps > 1 else torch.empty(requests, 0, dtype=torch.int64), selected


def compare_trees(topk: int, steps: int, n: int) -> None:
    lengths = torch.tensor([7, 1, 130])
    parents, selected = drafted(topk, steps, n, len(lengths))

    def empty() -> list[torch.Tensor]:
        links = [torch.full((3, n), -1) for _ in range(3)]
        return [torch.ones(3 * n * n, dtype=torch.bool), torch.zeros(3 * n, dtype=torch.int64), *links]

    ours, theirs = empty(), empty()
    trees.build_tree(parents, selected, lengths, *ours, topk, steps, n, trees.NODES_ONLY)
    spec_tree.sgl_build_tree_kernel_triton(parents, selected, lengths, *theirs, topk, steps, n, trees.NODES_ONLY)
    assert all(map(torch.equal, ours, theirs))

    again = empty()
    trees.indices_of_mask(ours[0], lengths, *again[1:], 3, n)
    assert all(map(torch.equal, again[1:], ours[1:])), "a tree is told by its mask alone"

    drafts, said = torch.randint(3, (3, n)), torch.randint(3, (3, n))
    results = []
    for accept in (trees.accept_matching_path, spec_tree.verify_tree_greedy_triton):
        written = [torch.zeros(3 * n, dtype=torch.int32), torch.full((3, steps + 1), -1, dtype=torch.int32)]
        written.append(torch.zeros(3, dtype=torch.int32))
        names = ("index", "next_token", "next_sibling")
        way = "retrive" if accept is trees.accept_matching_path else "retrieve"
        accept(
            predicts=written[0],
            accept_index=written[1],
            accept_token_num=written[2],
            candidates=drafts,
            target_predict=said,
            **{f"{way}_{name}": link for name, link in zip(names, ours[2:], strict=True)},
        )
        results.append(written)
    assert all(map(torch.equal, *results))


def compare_slots() -> None:
    table = torch.arange(600, dtype=torch.int32).view(6, 100)
    rows, begins = torch.tensor([4, 0, 2]), torch.tensor([3, 50, 0])
    ends = begins + torch.tensor([5, 1, 40])

    ours, theirs = torch.zeros(2, 46, dtype=torch.int64)
    slots.of_positions(rows, table, begins, ends, ours, 100)
    locs.assign_extend_cache_locs[(3,)](rows, table, begins, ends, theirs, 100, 4)
    assert torch.equal(ours, theirs)

    taken = torch.zeros_like(table)
    slots.give(rows, taken, begins, ends, ours, 100)
    assert torch.equal(taken[taken > 0].sort().values, ours.int().sort().values)
    assert torch.equal(taken[2, :40], table[2, :40])

    ours, theirs = torch.zeros(2, 3 * 2 * 4, dtype=torch.int64)
    slots.of_drafts(rows, table, begins, ours, 100, 2, 4)
    locs.assign_draft_cache_locs_contiguous[(3,)](rows, table, begins, theirs, 100, 2, 4)
    assert torch.equal(ours, theirs)

    accepted = torch.tensor([[0, 2, -1], [4, -1, -1], [8, 9, 11]], dtype=torch.int32)
    window = torch.arange(100, 112)
    ours, theirs = torch.zeros(2, 9, dtype=torch.int64)
    slots.of_accepted(accepted, window, ours)
    eagle.fill_accept_out_cache_loc[(9,)](accepted, window, theirs, 16)
    assert torch.equal(ours, theirs)

    tokens, counts = torch.arange(9, dtype=torch.int32), torch.tensor([2, 1, 3], dtype=torch.int32)
    ours, theirs = torch.zeros(2, 3, dtype=torch.int32)
    slots.last_accepted(tokens, counts, ours, 3)
    eagle.fill_bonus_tokens[(3,)](tokens, counts, theirs, 3)
    assert torch.equal(ours, theirs)


if __name__ == "__main__":
    for shape in ((1, 3, 4), (4, 3, 8), (2, 4, 9), (4, 1, 5), (3, 3, 2)):
        compare_trees(*shape)
    compare_slots()
