"""Parts of SGLang's scheduler and requests that differ between release lines, for tests that have no model."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any


class TextRequest(SimpleNamespace):
    """Stands in for a ``Req`` without images. Like a ``Req``, it equals only itself."""

    __hash__, __eq__ = object.__hash__, object.__eq__
    origin_input_ids = output_ids = ()
    owner_list = mm_cache_proof = multimodal_inputs = finished_reason = None
    media_prefix_identity = SimpleNamespace(boundaries=())
    bidir_prefix_len = -1
    send_token_offset = 0


def queue_of(*reqs: Any) -> Any:
    """A queue of the kind that the scheduler has."""
    from sglang.srt.managers.scheduler_components.request_list import IndexedReqList, ListKind

    queue = IndexedReqList(ListKind.WAITING)
    queue._join(reqs)
    return queue


def enqueue(queue: Any, req: Any) -> None:
    queue._join([req])


def idle_worker() -> Any:
    """A model worker that is never asked for a forward pass."""
    return SimpleNamespace(forward_batch_generation=None, model_runner=SimpleNamespace(sampler=SimpleNamespace()))
