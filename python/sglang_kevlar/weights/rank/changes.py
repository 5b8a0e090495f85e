"""Follows the updates that a rank receives, so that after a reset it can tell the frontend what it has kept."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import msgspec
from sglang.srt.managers.io_struct import (
    DestroyWeightsUpdateGroupReqInput,
    InitWeightsUpdateGroupReqInput,
    UpdateWeightVersionReqInput,
)

from sglang_kevlar.core.init_info import InitInfo
from sglang_kevlar.core.weights_name import UNNAMED, WeightsName
from sglang_kevlar.kv.messages import ShadowPlanReq
from sglang_kevlar.weights.kept_changes import KeptChanges
from sglang_kevlar.weights.messages import MAY_CHANGE_WEIGHTS, FetchWeightsReq
from sglang_kevlar.worker.messages import WEIGHT_UPDATES

if TYPE_CHECKING:
    from sglang_kevlar.weights.rank.adapters import RankAdapters

#: the messages whose effect `RankChanges.report` describes, beside those for adapters
REPORTED_CHANGES = (
    *MAY_CHANGE_WEIGHTS,
    UpdateWeightVersionReqInput,
    InitWeightsUpdateGroupReqInput,
    DestroyWeightsUpdateGroupReqInput,
)


class RankChanges:
    """Belongs to the process."""

    def __init__(self) -> None:
        #: None without LoRA. A rank with LoRA has only one scheduler in its life.
        self.adapters: RankAdapters | None = None
        self.forget()

    def forget(self) -> None:
        """The rank has a new scheduler, with weights as they were loaded."""
        #: whether the weights may differ from those that were loaded, also without an update
        self.has_written_weights = False
        #: None until the first update
        self._name: WeightsName | None = None
        #: Whether the last update has failed. The frontend sends an update's name before it knows the result.
        self._has_failed = False
        self._has_version = False

    def observe(self, messages: list[Any]) -> None:
        """Call this before the scheduler dispatches ``messages``."""
        for message in messages:
            if isinstance(message, ShadowPlanReq):
                self._follow(WeightsName(message.content.partition(" ")[0]))
            elif isinstance(message, UpdateWeightVersionReqInput):
                self._has_version = True
            elif isinstance(message, MAY_CHANGE_WEIGHTS):
                self.has_written_weights = True
                if isinstance(message, (*WEIGHT_UPDATES, FetchWeightsReq)):
                    self._name = UNNAMED
                    self._has_failed = False
                    self._has_version = False

    def _follow(self, name: WeightsName) -> None:
        """``name``: the frontend's; empty while it sends an update."""
        if name and self._name is not None and not self._has_failed:
            self._name = name

    def on_update_failed(self) -> None:
        self._name = UNNAMED
        self._has_failed = True

    def report(self, info: InitInfo, process_groups: list[str]) -> None:
        """After a reset, add to ``info`` how the rank differs from a new one."""
        kept = KeptChanges(has_version=self._has_version, process_groups=process_groups)
        if self.adapters is not None:
            kept = msgspec.structs.replace(kept, adapters=self.adapters.added, unloaded=self.adapters.removed)
        if self._name is not None:
            info.weights_name = self._name
        if self._name is not None or kept != KeptChanges():
            info.kept_changes = msgspec.to_builtins(kept)
