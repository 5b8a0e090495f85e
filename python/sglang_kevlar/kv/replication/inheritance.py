"""Decides whether a new rank may use the KV that its predecessor has left in the store.

A file beside the store has the *label* of that KV, and exists only while the KV may be inherited. Any process may
remove the file, and a store without a rank then gives its memory back.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from sglang_kevlar.config.files import write_atomically
from sglang_kevlar.kv.messages import ShadowPlanReq

#: A rank that ends within so many forward passes of its first promotion may have crashed on the inherited KV.
PROOF_PASSES = 4


class Label(msgspec.Struct, frozen=True):
    #: as in `ShadowPlanReq`
    content: str
    last_flush: str
    #: Of the weights that the rank started with, as the rank itself has found them.
    weights_id: str


class Inheritance:
    def __init__(self, path: str, weights_id: str, is_wanted: bool) -> None:
        """``path``: the label's file. ``is_wanted``: False if this rank must start with an empty store."""
        self._path, self._weights_id = Path(path), weights_id
        #: the predecessor's label, until the first plan; None if there is nothing to inherit
        self.offered = self._read() if is_wanted else None
        #: whether the first plan has come
        self.is_decided = False
        #: the label of the KV that the store holds now; None during a flush or a weight update
        self._label: Label | None = None
        #: whether KV was inherited, and none has been promoted yet
        self._is_untried = False
        #: the forward passes that are left until the inherited KV counts as harmless
        self.unproven_passes = 0
        if self.offered is None:
            self._publish()

    def accepts(self, plan: ShadowPlanReq) -> bool:
        """Whether this is the first plan, and the predecessor's KV is valid for it."""
        return self.offered is not None and self.offered == self._label_for(plan)

    def follow(self, plan: ShadowPlanReq) -> None:
        """The store holds only KV that is valid for this plan."""
        self._is_untried |= self.accepts(plan)
        self.offered, self.is_decided, self._label = None, True, self._label_for(plan)
        self._publish()

    def _label_for(self, plan: ShadowPlanReq) -> Label | None:
        is_settled = plan.content and plan.last_flush and not plan.flushing
        return Label(plan.content, plan.last_flush, self._weights_id) if is_settled else None

    def before_promotion(self) -> None:
        if self._is_untried:
            self._is_untried, self.unproven_passes = False, PROOF_PASSES
            self._publish()

    def on_unproven_pass(self) -> None:
        self.unproven_passes -= 1
        self._publish()

    def _read(self) -> Label | None:
        with contextlib.suppress(OSError, msgspec.DecodeError):
            return msgspec.json.decode(self._path.read_bytes(), type=Label)
        return None

    def _publish(self) -> None:
        # On a full disk the file is missing, which costs only the KV.
        with contextlib.suppress(OSError):
            if self._label is None or self.unproven_passes:
                self._path.unlink()
            else:
                write_atomically(str(self._path), msgspec.json.encode(self._label))
