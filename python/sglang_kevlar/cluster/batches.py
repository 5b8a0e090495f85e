"""Splits a batch of outputs by the frontend that owns each request."""

from __future__ import annotations

from collections.abc import Hashable, Sequence
from typing import Any, TypeVar

import msgspec

from sglang_kevlar.upstream.adapter import outputs_api

Owner = TypeVar("Owner", bound=Hashable)


class UnknownShapeError(ValueError):
    """The batch cannot be split, because a field does not have one value per request. The message names the field."""


def cut(batch: Any, owners: Sequence[Owner | None]) -> dict[Owner, Any]:
    """Build one batch for each owner, with that owner's rows in order.

    Rows without an owner are dropped. ``batch`` is not modified.
    """
    rows: dict[Owner, list[int]] = {}
    for row, owner in enumerate(owners):
        if owner is not None:
            rows.setdefault(owner, []).append(row)
    if len(rows) == 1 and None not in owners:
        return {owner: batch for owner in rows}
    return {owner: _rows(batch, chosen, len(owners)) for owner, chosen in rows.items()}


def _rows(batch: Any, chosen: list[int], count: int) -> Any:
    fields = outputs_api.token_fields_of_rows(batch, chosen)
    for name in type(batch).__struct_fields__:
        value = getattr(batch, name)
        if name in fields or value is None or (isinstance(value, list) and not value):
            continue
        if isinstance(value, list) and len(value) == count:
            fields[name] = [value[row] for row in chosen]
        elif name == "pooled_hidden_states" and len(value) == 1:
            # This field has one tensor with a row for each request.
            fields[name] = [value[0][chosen]]
        else:
            raise UnknownShapeError(
                f"{type(batch).__name__}.{name} does not have one value for each of {count} requests"
            )
    return msgspec.structs.replace(batch, **fields)
