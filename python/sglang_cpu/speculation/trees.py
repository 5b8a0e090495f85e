"""Draft trees: their construction, and the path that the target model accepts.

A tree has ``n`` nodes, with the last verified token at its root. Nodes come after their parents. Each
node has a link to its first child and to its next sibling, or -1. Signatures are those of SGLang's compiled kernels.
"""

from __future__ import annotations

import torch

#: SGLang's ``TreeMaskMode.QLEN_ONLY``: the mask covers only the nodes, and not the context before them
NODES_ONLY = 1


def build_tree(
    parent_list: torch.Tensor,
    selected: torch.Tensor,
    seq_lens: torch.Tensor,
    mask: torch.Tensor,
    positions: torch.Tensor,
    index: torch.Tensor,
    next_token: torch.Tensor,
    next_sibling: torch.Tensor,
    topk: int,
    depth: int,
    n: int,
    mask_mode: int,
) -> None:
    """Put drafts into a tree, and describe it in the tensors from ``mask`` on.

    ``selected`` (requests, n - 1) has the indices of the chosen drafts among all candidates, in ascending order. The
    draft model proposed ``topk`` tokens after each node that it expanded, and ``parent_list`` has the indices of those
    nodes.
    """
    if mask_mode != NODES_ONLY:
        raise NotImplementedError(f"tree mask mode {mask_mode} on a CPU")
    requests = len(seq_lens)
    behind = selected // topk
    # With a single step, all drafts are children of the root, and there is no list.
    wanted = torch.nn.functional.pad(parent_list, (0, 1)).gather(1, behind)
    place = (selected.unsqueeze(1) == wanted.unsqueeze(2)).int().argmax(2)
    parents = torch.full((requests, n), -1)
    parents[:, 1:] = torch.where(behind == 0, 0, place + 1)
    sees = torch.eye(n, dtype=torch.bool).repeat(requests, 1, 1)
    every = torch.arange(requests)
    for node in range(1, n):
        sees[:, node] |= sees[every, parents[:, node]]
    mask.copy_(sees.flatten())
    _describe(sees, parents, seq_lens, positions, index, next_token, next_sibling)


def indices_of_mask(
    mask: torch.Tensor,
    seq_lens: torch.Tensor,
    positions: torch.Tensor,
    index: torch.Tensor,
    next_token: torch.Tensor,
    next_sibling: torch.Tensor,
    requests: int,
    n: int,
) -> None:
    """Describe trees of which only the mask is known, in the tensors from ``positions`` on."""
    sees = mask.view(requests, n, n)
    order = torch.arange(n)
    parents = torch.where(sees & (order < order.unsqueeze(1)), order, -1).amax(2)
    _describe(sees, parents, seq_lens, positions, index, next_token, next_sibling)


def _describe(
    sees: torch.Tensor,
    parents: torch.Tensor,
    seq_lens: torch.Tensor,
    positions: torch.Tensor,
    index: torch.Tensor,
    next_token: torch.Tensor,
    next_sibling: torch.Tensor,
) -> None:
    requests, n = parents.shape
    order = torch.arange(n)
    before = sees & (order < order.unsqueeze(1))
    positions.copy_((before.sum(2) + seq_lens.unsqueeze(1)).flatten())
    index.copy_(torch.arange(requests * n).view(requests, n))
    # In both tables, rows are nodes that may be pointed to, and columns those that may point to them.
    child = parents.unsqueeze(2) == order
    sibling = (parents.unsqueeze(2) == parents.unsqueeze(1)) & (order.unsqueeze(1) > order)
    sibling &= (parents >= 0).unsqueeze(1)
    for link, may in ((next_token, child), (next_sibling, sibling)):
        first = torch.where(may, order.unsqueeze(1), n).amin(1)
        link.copy_(torch.where(first < n, first, -1))


def accept_matching_path(
    *,
    predicts: torch.Tensor,
    accept_index: torch.Tensor,
    accept_token_num: torch.Tensor,
    candidates: torch.Tensor,
    retrive_index: torch.Tensor,
    retrive_next_token: torch.Tensor,
    retrive_next_sibling: torch.Tensor,
    target_predict: torch.Tensor,
) -> None:
    """Follow each tree from its root as long as a draft matches the target model's prediction after its parent.

    ``target_predict`` (requests, n) has the prediction after each node. The first three tensors are outputs: the
    predictions after the accepted nodes, the indices of those nodes, and the number of accepted drafts.
    """
    drafts, predicted = candidates.tolist(), target_predict.tolist()
    firsts, siblings, numbers = retrive_next_token.tolist(), retrive_next_sibling.tolist(), retrive_index.tolist()
    longest = accept_index.shape[1]
    for request, number in enumerate(numbers):
        node, path = 0, [0]
        while len(path) < longest:
            child = firsts[request][node]
            while child != -1 and drafts[request][child] != predicted[request][node]:
                child = siblings[request][child]
            if child == -1:
                break
            path.append(child)
            node = child
        for place, node in enumerate(path):
            predicts[number[node]] = predicted[request][node]
            accept_index[request, place] = number[node]
        accept_token_num[request] = len(path) - 1


def visible(mask: torch.Tensor, requests: int, n: int) -> torch.Tensor:
    """The mask of a batch as (requests, n, n)."""
    return mask[: requests * n * n].view(requests, n, n)
