"""Works around bugs in SGLang 0.5's client sessions, each of which would crash the scheduler.

SGLang leaves a rejected request attached to its session. When that request finishes, the session counts as free
although another request is still running in it, and the next request crashes the scheduler. SGLang also removes a
session's requests from their list while it iterates over that list.
"""

from __future__ import annotations

from typing import Any

from sglang.srt.managers.schedule_batch import Req
from sglang.srt.session import session_controller
from sglang.srt.session.session_controller import Session


def guard_sessions() -> None:
    session_controller.Session = TurnSession


class TurnSession(Session):  # type: ignore[misc]
    def create_req(self, req: Any, *args: Any, **kwargs: Any) -> Req:
        params = req.session_params
        if params.replace and params.rid is None and not self.streaming:
            while self.req_nodes:  # the oldest has no parent, and takes its descendants along
                next(iter(self.req_nodes.values())).clear(self.req_nodes)
        if params.offset and (earlier := self.req_nodes.get(params.rid)) is not None:
            _check_media(earlier.req, params.offset)
        created: Req = super().create_req(req, *args, **kwargs)
        if self.streaming and created.to_finish is not None:
            created.session = None
        return created


def _check_media(earlier: Req, offset: int) -> None:
    """Raise ValueError if a turn continues from an offset before the end of the media in ``earlier``.

    SGLang would keep the whole image, video or audio item, and fail when the prompt has too few tokens for it.
    """
    media = earlier.multimodal_inputs
    if media is None:
        return
    length = len(earlier.origin_input_ids) + len(earlier.output_ids)
    place = offset if offset >= 0 else length + offset
    ends = [end for item in media.mm_items for _, end in item.offsets or ()]
    if ends and place <= max(ends):
        raise ValueError(f"offset: it must be after the media of the session, which end at token {max(ends)}")
