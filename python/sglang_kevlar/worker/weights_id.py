"""Finds the id of the weights that this rank has loaded (`core.weights_name`), which the rank reports to frontends."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

from sglang.srt.model_executor import model_runner

from sglang_kevlar.config.load_records import LaunchWeights, LoadRecords
from sglang_kevlar.config.weight_files import WeightFiles
from sglang_kevlar.core.causes import OutdatedLaunchError
from sglang_kevlar.core.weights_name import may_be_same
from sglang_kevlar.upstream import contract, hub, model_files
from sglang_kevlar.worker.collectives import gather_from_ranks
from sglang_kevlar.worker.model_files_check import checked_model_files

if TYPE_CHECKING:
    from sglang.srt.managers.io_struct import UpdateWeightFromDiskReqInput

#: Takes an update from disk, and returns the reply.
UpdateHandler = Callable[[Any], Any]

RESTORE_ADVICE = "Put the files back, or start the server again with weights that exist"


class WeightsGoneError(OutdatedLaunchError):
    """The files of weights that this launch has loaded before no longer exist."""


class WeightsChangedError(Exception):
    """The files were replaced during a load, so the model may be a mix of both versions."""


def _load_update(request: UpdateWeightFromDiskReqInput, handler: UpdateHandler, load: UpdateHandler) -> Any:
    return load(request)


class LoadedWeightsId:
    """Belongs to the process, because its weights may outlast an epoch."""

    def __init__(self) -> None:
        #: Empty if the weights cannot be identified. Whoever takes them from elsewhere than the files sets this.
        self.value = ""
        #: those of the command line; None before `install`
        self.files: WeightFiles | None = None
        #: A feature may replace this. It gets an update from disk, SGLang's handler, and one that also finds the id.
        self.around_update: Callable[[Any, UpdateHandler, UpdateHandler], Any] = _load_update
        #: those of an update, while SGLang's loader reads them in place of `files`
        self._update_files: WeightFiles | None = None
        #: the id of the launch's weights, if the model has an update's instead
        self._launch_id = ""
        #: whether SGLang's loader maps weights that another process has loaded, checked and identified
        self._is_mapping = False

    def install(self, files: WeightFiles, records: LoadRecords, group: int, is_first_on_host: bool) -> None:
        """Identify each model that SGLang loads. Call this before any feature wraps SGLang's loader.

        ``is_first_on_host``: whether this rank writes the ``group``'s record.
        """
        self.files = files
        self._records, self._group, self._is_first_on_host = records, group, is_first_on_host
        load = model_runner.load_model_with_memory_saver

        def load_and_identify(**options: Any) -> Any:
            if options["load_config"].load_format == "dummy":
                return load(**options)  # features build an empty model this way, and fill it
            if self._is_mapping:
                return load(**options)
            if options["is_draft_worker"]:  # it changes no output, so it has no id
                draft = WeightFiles(options["model_config"].model_path)
                is_of_update = self._launch_id and draft.model_path == files.model_path
                with nullcontext() if is_of_update else checked_model_files(draft, is_draft=True):
                    return load(**options)
            if self._update_files is not None:
                with self._identifying(self._update_files), checked_model_files(self._update_files):
                    return load(**options)
            with self.loading_launch():
                return load(**options)

        model_runner.load_model_with_memory_saver = load_and_identify

    @contextmanager
    def loading_launch(self) -> Iterator[None]:
        """The block loads the files of the command line."""
        assert self.files is not None
        try:
            with self._identifying(self.files), checked_model_files(self.files):
                yield
        except Exception as error:
            self._raise_if_gone(self.files, error)
            raise

    @contextmanager
    def mapping(self, weights_id: str) -> Iterator[None]:
        """Within the block, SGLang's loader maps weights with this id. No weight file is read."""
        self._is_mapping = True
        try:
            yield
        finally:
            self._is_mapping = False
        self.value = weights_id

    @contextmanager
    def _identifying(self, files: WeightFiles) -> Iterator[None]:
        """The block loads ``files``."""
        stamps = files.stamps()
        yield
        self.value = files.identify()  # after the load, the samples are in the page cache
        if files.stamps() != stamps:
            raise WeightsChangedError(f"the files of {files.model_path} were written while they were loaded")

    def _raise_if_gone(self, files: WeightFiles, error: Exception) -> None:
        had_files = bool(self.of_launch())
        if not had_files or files.are_complete():
            return
        if hub.is_name(files.model_path) and not hub.cannot_download(error):
            raise OSError(f"the weights {files.describe()} have left the cache, and the Hub fails: {error}") from error
        raise WeightsGoneError(f"the launch's weights, {files.describe()}, are gone. {RESTORE_ADVICE}") from error

    def begin_load(self) -> None:
        """Call this before a feature may take the model from elsewhere than the launch's files."""
        self._launch_id = ""

    @contextmanager
    def loading_update(self, files: WeightFiles) -> Iterator[None]:
        """Within the block, SGLang's loader reads these files in place of the launch's."""
        self._update_files, self._launch_id = files, self.of_launch()
        try:
            yield
        finally:
            self._update_files = None

    @property
    def for_kv(self) -> str:
        """The id under which a starting rank inherits KV. It is the launch's, and the frontend's name adds updates."""
        return self._launch_id or self.value

    def of_files(self) -> str:
        """The id that a load from the command line's files would give now."""
        return "" if self.files is None else self.files.identify()

    def of_launch(self) -> str:
        """The id that the command line's files had when this group last loaded them. Empty if it never has."""
        launch = self._records.launch(self._group)
        return "" if launch is None else launch.weights_id

    def agree(self) -> None:
        """A collective call, once the ranks have their weights. Raises WeightsChangedError."""
        if self.files is None:
            return
        ids = gather_from_ranks(self.value or self.of_files() or self._of_pruned_commit(self.files))
        if not all(may_be_same(each, max(ids, key=len)) for each in ids):
            raise WeightsChangedError(f"the ranks have loaded different versions of {self.files.model_path}: {ids}")
        self.value = min(ids, key=len)
        if self._is_first_on_host and self.value and not self._launch_id:
            self._record_launch(self.files)

    def _of_pruned_commit(self, files: WeightFiles) -> str:
        """Weights in shared memory outlast their files, and a commit never changes."""
        is_pinned = hub.is_name(files.model_path) and contract.holds("hub-pins")
        return self.of_launch() if is_pinned else ""

    def _record_launch(self, files: WeightFiles) -> None:
        recorded = self._records.launch(self._group)
        if (recorded is None or recorded.weights_id != self.value) and files.are_complete():
            self._records.set_launch(self._group, LaunchWeights(self.value, files.tensor_names()))

    def why_kv_must_end(self) -> str:
        """Why no KV may outlive this load of the weights; empty if it may."""
        if self.files is None or self.value or not contract.holds("weights-guard"):
            return ""
        return (
            f"the weights of {self.files.model_path} cannot be identified, and may differ after a restart "
            "(--disable-features weights-guard accepts that risk)"
        )

    def set_updated(self, weights_id: str) -> None:
        """An update or a peer has replaced the weights that the rank started with."""
        self._launch_id = self.for_kv
        self.value = weights_id

    def update_from_disk(self, request: UpdateWeightFromDiskReqInput, update: UpdateHandler, model_config: Any) -> Any:
        """Run SGLang's handler ``update``. The ``rid`` of a successful reply is the id of the new weights."""
        return self.around_update(request, update, partial(self._update_and_identify, update, model_config))

    def _update_and_identify(
        self, update: UpdateHandler, model_config: Any, request: UpdateWeightFromDiskReqInput
    ) -> Any:
        files = WeightFiles(request.model_path, request.load_format or "auto", model_config.revision)
        with hub.pinned_for_call(request.model_path, hub.commit_of(request)):
            stamps = files.stamps()
            reply = update(request)
            weights_id = files.identify() if reply.success else ""
            if not reply.success and not files.are_complete():
                reply.message += f" The files of {files.describe()} are missing on this host."
        if reply.success and files.stamps() == stamps:
            self.set_updated(weights_id)
            reply.rid = weights_id
            model_files.accept_weights(weights_id)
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
