"""Finds the id of the weights that this rank has loaded (`core.weights_name`), which the rank reports to frontends."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from sglang.srt.model_executor import model_runner

from sglang_kevlar.config.weight_files import WeightFiles
from sglang_kevlar.core.weights_name import may_be_same
from sglang_kevlar.upstream import contract, hub
from sglang_kevlar.worker.collectives import gather_from_ranks

if TYPE_CHECKING:
    from sglang.srt.managers.io_struct import UpdateWeightFromDiskReqInput


class WeightsChangedError(Exception):
    """The files were replaced during a load, so the model may be a mix of both versions."""


class LoadedWeightsId:
    """Belongs to the process, because its weights may outlast an epoch."""

    def __init__(self) -> None:
        #: Empty if the weights cannot be identified. Whoever takes them from elsewhere than the files sets this.
        self.value = ""
        #: those of the command line; None before `install`
        self.files: WeightFiles | None = None

    def install(self, files: WeightFiles) -> None:
        """Identify each model that SGLang loads. Call this before any feature wraps SGLang's loader."""
        self.files = files
        load = model_runner.load_model_with_memory_saver

        def load_and_identify(**options: Any) -> Any:
            # A draft model changes no output. Features build an empty model with the dummy format, and fill it.
            if options["is_draft_worker"] or options["load_config"].load_format == "dummy":
                return load(**options)
            stamps = files.stamps()
            loaded = load(**options)
            self.value = files.identify()  # after the load, the samples are in the page cache
            if files.stamps() != stamps:
                raise WeightsChangedError(f"the files of {files.model_path} were written while they were loaded")
            return loaded

        model_runner.load_model_with_memory_saver = load_and_identify

    def of_files(self) -> str:
        """The id that a load from the command line's files would give now."""
        return "" if self.files is None else self.files.identify()

    def agree(self) -> None:
        """A collective call, once the ranks have their weights. Raises WeightsChangedError."""
        if self.files is None:
            return
        ids = gather_from_ranks(self.value or self.of_files())
        if not all(may_be_same(each, max(ids, key=len)) for each in ids):
            raise WeightsChangedError(f"the ranks have loaded different versions of {self.files.model_path}: {ids}")
        self.value = min(ids, key=len)

    def why_kv_must_end(self) -> str:
        """Why no KV may outlive this load of the weights; empty if it may."""
        if self.files is None or self.value or not contract.holds("weights-guard"):
            return ""
        return (
            f"the weights of {self.files.model_path} cannot be identified, and may differ after a restart "
            "(--disable-features weights-guard accepts that risk)"
        )

    def update_from_disk(
        self, request: UpdateWeightFromDiskReqInput, update: Callable[[Any], Any], model_config: Any
    ) -> Any:
        """Run SGLang's handler ``update``. The ``rid`` of a successful reply is the id of the new weights."""
        files = WeightFiles(request.model_path, request.load_format or "auto", model_config.revision)
        with hub.pinned_for_call(request.model_path, hub.commit_of(request)):
            stamps = files.stamps()
            reply = update(request)
            weights_id = files.identify() if reply.success else ""
        if reply.success and files.stamps() == stamps:
            self.value = weights_id
            reply.rid = weights_id
            return reply
        previous = files._replace(model_path=model_config.model_path)
        were_written_during_load = reply.success
        if were_written_during_load or self._was_rolled_back_to_others(reply, previous):
            reply.success = False
            # For these words the frontend restarts the group (`server.control_requests.spoiled`).
            reply.message += " But the files have changed meanwhile, so the weights may be partially updated."
        return reply

    def _was_rolled_back_to_others(self, reply: Any, previous: WeightFiles) -> bool:
        """After a failed update SGLang reads the previous files again, which a trainer may have overwritten."""
        return "Rolled back" in reply.message and not may_be_same(previous.identify(), self.value)


loaded_weights_id = LoadedWeightsId()
