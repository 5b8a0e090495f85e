"""Finds the slots of the KV pool for drafts and accepted tokens.

Signatures are those of SGLang's compiled kernels, which write their result into one of the parameters. ``table`` has a
row for each request, with the slot of each position.
"""

from __future__ import annotations

import torch


def of_drafts(
    rows: torch.Tensor, table: torch.Tensor, seq_lens: torch.Tensor, out: torch.Tensor, _: int, topk: int, steps: int
) -> None:
    """The slots after the context, ``topk * steps`` for each request."""
    positions = seq_lens.unsqueeze(1) + torch.arange(topk * steps)
    out.copy_(table[rows.unsqueeze(1), positions].flatten())


def of_positions(
    rows: torch.Tensor, table: torch.Tensor, begins: torch.Tensor, ends: torch.Tensor, out: torch.Tensor, _: int
) -> None:
    """The slots of positions ``begins[i]`` to ``ends[i]``, one request after the other."""
    request, position = _token_positions(begins, ends)
    out[: len(position)] = table[rows[request], position].to(out.dtype)


def give(
    rows: torch.Tensor, table: torch.Tensor, begins: torch.Tensor, ends: torch.Tensor, new: torch.Tensor, _: int
) -> None:
    """Write the slots ``new`` into the table, at positions ``begins[i]`` to ``ends[i]``."""
    request, position = _token_positions(begins, ends)
    table[rows[request], position] = new.to(table.dtype)


def _token_positions(begins: torch.Tensor, ends: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """For each token the number of its request, and its position."""
    counts = (ends - begins).long()
    request = torch.repeat_interleave(counts)
    return request, torch.arange(len(request)) - (counts.cumsum(0) - counts - begins)[request]


def of_accepted(accept_index: torch.Tensor, slots: torch.Tensor, out: torch.Tensor) -> None:
    """The slots of accepted nodes, without gaps. ``accept_index`` has -1 where there is none."""
    accepted = accept_index.flatten()
    accepted = accepted[accepted >= 0].long()
    out[: len(accepted)] = slots[accepted]


def last_accepted(tokens: torch.Tensor, counts: torch.Tensor, out: torch.Tensor, width: int) -> None:
    """The last of the accepted tokens of each request. ``tokens`` has ``width`` entries for each."""
    out.copy_(tokens.view(-1, width).gather(1, counts.long().unsqueeze(1) - 1).squeeze(1))


def rows(indices: torch.Tensor, *buffers: torch.Tensor | None) -> tuple[torch.Tensor | None, ...]:
    """Replaces ``overlap_utils.gather_spec_extras``: the same rows of several buffers."""
    return tuple(None if buffer is None else buffer[indices] for buffer in buffers)
