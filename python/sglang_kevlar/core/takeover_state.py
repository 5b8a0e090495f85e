"""The state that travels with a request whose frontend is lost, and which another frontend takes over.

The new frontend runs the HTTP request again, and replays the recorded outputs. Whatever those two do not rebuild must
be in `TakeoverState`. test/unit/streams/test_takeover_state.py lists all state of a request, and what becomes of it.
"""

from __future__ import annotations

import msgspec

from sglang_kevlar.core.marks import Marks
from sglang_kevlar.core.version_spans import VersionStarts
from sglang_kevlar.core.weights_identity import WeightsIdentity


class TakeoverState(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """A request's state at one of its outputs. Each field is that of the same name in its `Entry`."""

    identity: WeightsIdentity = WeightsIdentity()
    adapter_digest: str = ""
    cached_tokens: int = 0
    correct_drafts: list[int] = []
    redirects: int = 0
    recomputed_tokens: int = 0
    marks: Marks = {}
    #: only if there are several
    versions: VersionStarts = ()

    @property
    def is_shown(self) -> bool:
        """Whether the client reads any of this in ``meta_info["kevlar"]``."""
        return bool(self.redirects or self.marks)
