"""Starts a rank with the weights of the last update from disk, instead of the launch's.

Trainers delete old checkpoints, and loading two takes twice as long. So a starting rank builds the launch's model, and
fills it from the update's files. It reports the name `PRELOADED`, and the frontend replays its log as to any group.
For the update that the rank has already, SGLang's handler then does all but read the files.

The frontend decides: it restarts a group whose preloaded weights no update of its log confirms or replaces. After a
start without that confirmation, the next one loads the launch's weights, if they still exist.
"""

from __future__ import annotations

import hashlib
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from dataclasses import dataclass
from typing import Any
from unittest.mock import patch

from sglang.srt.managers.io_struct import UpdateWeightFromDiskReqInput, UpdateWeightFromDiskReqOutput
from sglang.srt.model_loader import loader as upstream
from sglang.srt.runtime_context import get_model, get_parallel

from sglang_kevlar.config.load_records import LastUpdate, LoadRecords
from sglang_kevlar.config.plan import Paths
from sglang_kevlar.config.weight_files import WeightFiles
from sglang_kevlar.upstream import contract, hub
from sglang_kevlar.weights.messages import MAY_CHANGE_WEIGHTS, last_update_of
from sglang_kevlar.worker.weights_id import RESTORE_ADVICE, UpdateHandler, WeightsGoneError, loaded_weights_id

logger = logging.getLogger(__name__)

#: formats in which SGLang reads the same safetensors
_PLAIN_FORMATS = ("auto", "safetensors", "fastsafetensors", "instanttensor")


@dataclass
class _Preloaded:
    """Weights that nothing has confirmed or changed yet."""

    rid: str
    #: the model's path on the command line, and the folder that SGLang's loader reads in its place
    model_path: str
    folder: str
    #: False if a draft has other files, so that the update must still be loaded into it
    has_all_models: bool = True


class UpdatePreload:
    """Belongs to the process, because its weights may outlast an epoch."""

    def __init__(self, paths: Paths, group: int, rank: int, is_first_on_host: bool) -> None:
        """``is_first_on_host``: whether this rank records updates on a host without a frontend."""
        self._paths, self._records = paths, LoadRecords(paths.loads)
        self._group, self._rank, self._is_first_on_host = group, rank, is_first_on_host
        self._is_enabled = contract.holds("update-preload")
        self._preloaded: _Preloaded | None = None
        self._has_tied_head = False
        #: undoes the redirection of SGLang's loader
        self._redirection = ExitStack()
        loaded_weights_id.around_update = self._update

    @property
    def is_unconfirmed(self) -> bool:
        return self._preloaded is not None

    # --- at the start

    def choose(self, options: dict[str, Any]) -> LastUpdate | None:
        """The update to `load`, or None if the rank is to load the launch's weights. Call this before each load."""
        self._forget()
        loaded_weights_id.begin_load()
        update = self._records.last_update()
        if update is None or loaded_weights_id.files is None:
            return None
        self._has_tied_head = bool(options["model_config"].hf_config.to_dict().get("tie_word_embeddings"))
        is_in_doubt = update.is_doubtful or self._records.unconfirmed(self._group, self._rank) == update.rid
        if is_in_doubt and loaded_weights_id.files.are_complete():
            return None
        if (reason := self._why_not(update, options)) is not None:
            logger.info("Loading the launch's weights before those of the last update: %s.", reason)
            return None
        return update

    def load(self, update: LastUpdate, load: Callable[[], Any], options: dict[str, Any]) -> Any:
        """Let SGLang's loader ``load`` read the update's files. Drafts of the same checkpoint will read them too."""
        self._records.set_unconfirmed(self._group, self._rank, update.rid)
        with _files_of(update) as files:
            logger.info("Loading the weights of the last update, %s.", files.describe())
            folder = str(files.find()[0].parent)
            self._preloaded = _Preloaded(update.rid, options["model_config"].model_path, folder)
            self._redirection.enter_context(_redirected(self._preloaded))
            with loaded_weights_id.loading_update(files), _origin_if_gone(options["model_config"], folder):
                loaded = load()
            if self._records.structure(self._group, self._shard()) not in (None, _structure(loaded.model)):
                raise WeightsGoneError(
                    f"SGLang builds another model from {files.describe()} than it did from the launch's weights, "
                    f"{self._preloaded.model_path}, so those are needed too. {RESTORE_ADVICE}"
                )
        return loaded

    def on_launch_weights(self, loaded: Any) -> None:
        """Some models are built according to the weight files that they find. A preload must build the same one."""
        files = loaded_weights_id.files
        if files is not None and files.are_complete():
            self._records.set_structure(self._group, self._shard(), _structure(loaded.model))

    def _shard(self) -> str:
        parallel = get_parallel()
        return f"rank{self._rank}.tp{parallel.tp_size}.pp{parallel.pp_size}"

    def on_draft(self, options: dict[str, Any]) -> None:
        if self._preloaded is not None:
            is_same_checkpoint = options["model_config"].model_path == self._preloaded.model_path
            self._preloaded.has_all_models &= is_same_checkpoint and _has_default_loader(options)

    @contextmanager
    def naming_the_update(self, options: dict[str, Any]) -> Iterator[None]:
        """If the launch's weights turn out to be gone, say why the last update cannot stand in for them."""
        try:
            yield
        except WeightsGoneError as error:
            update = self._records.last_update()
            if update is None or (reason := self._why_not(update, options)) is None:
                raise
            raise WeightsGoneError(f"{reason}, and {error}") from error

    def _why_not(self, update: LastUpdate, options: dict[str, Any]) -> str | None:
        """Why a load of the update alone might not give the same model as the launch's load followed by the update."""
        model, launch = options["model_config"], loaded_weights_id.files
        assert launch is not None
        with _files_of(update) as files:
            name = files.describe()
            if not files.are_complete():
                return f"the weights in use, {name}, are gone"
            formats = {launch.load_format, files.load_format}
            is_serialized = getattr(model.hf_config, "quantization_config", None) is not None
            reasons = {
                "this SGLang release has changed its loader": not self._is_enabled,
                f"of --load-format {launch.load_format}": not _has_default_loader(options),
                f"of its load format {files.load_format}": len(formats) > 1 and not formats <= set(_PLAIN_FORMATS),
                "the weights are quantized while they are loaded": model.quantization and not is_serialized,
                "weights are loaded while graphs are captured": get_model().is_startup_weight_load_overlap,
            }
            reason = next((reason for reason, holds in reasons.items() if holds), None) or self._why_partial(files)
        return None if reason is None else f"{name} cannot be loaded alone, because {reason}"

    def _why_partial(self, files: WeightFiles) -> str | None:
        """An update may leave out tensors, which then keep their values."""
        launch, tensors = self._records.launch(self._group), files.tensor_names()
        if launch is None or not launch.tensors or not tensors:
            return "its tensors or those of the launch are unknown"
        # SGLang computes or shares these, and Transformers does not save them.
        unread = ("rotary_emb.inv_freq", "lm_head.weight") if self._has_tied_head else ("rotary_emb.inv_freq",)
        missing = [name for name in launch.tensors - tensors if not name.endswith(unread)]
        return f"it lacks {len(missing)} of the launch's tensors, such as {min(missing)}" if missing else None

    # --- updates

    def before(self, messages: list[Any]) -> None:
        """Call this before the scheduler dispatches ``messages``."""
        if self._preloaded is None:
            return
        writers = [message for message in messages if isinstance(message, MAY_CHANGE_WEIGHTS)]
        if writers and not isinstance(writers[0], UpdateWeightFromDiskReqInput):
            self._forget()

    def _update(self, request: UpdateWeightFromDiskReqInput, handler: UpdateHandler, load: UpdateHandler) -> Any:
        """See `LoadedWeightsId.around_update`."""
        preloaded, update = self._preloaded, last_update_of(request)
        self._forget()
        if preloaded is None:
            reply = load(request)
        elif request.rid == preloaded.rid and preloaded.has_all_models:
            with _without_loading():
                reply = handler(request)
            reply.rid = loaded_weights_id.value
        elif (reason := self._why_not_over_preloaded(update)) is not None:
            return UpdateWeightFromDiskReqOutput(success=False, message=reason, num_paused_requests=0)
        else:
            reply = load(request)
        if reply.success:
            self._records.set_unconfirmed(self._group, self._rank, None)
            has_frontend = os.path.exists(self._paths.changes)
            if self._is_first_on_host and not has_frontend:
                self._records.set_last_update(update)
        return reply

    def _why_not_over_preloaded(self, update: LastUpdate | None) -> str | None:
        if update is None:
            return "The group has started with the weights of another frontend's update."
        with _files_of(update) as files:
            # Files that are not here yet will be downloaded, or SGLang reports that they are missing.
            reason = self._why_partial(files) if files.find() else None
        return reason and f"The group has started with another update, and this one needs the launch's: {reason}."

    def _forget(self) -> None:
        self._preloaded = None
        self._redirection.close()


def _has_default_loader(options: dict[str, Any]) -> bool:
    loader = upstream.get_model_loader(options["load_config"], options["model_config"])
    return type(loader) is upstream.DefaultModelLoader


@contextmanager
def _files_of(update: LastUpdate) -> Iterator[WeightFiles]:
    """The files are those of the update's commit only within the block."""
    assert loaded_weights_id.files is not None
    with hub.pinned_for_call(update.model_path, update.commit):
        yield WeightFiles(update.model_path, update.load_format or "auto", loaded_weights_id.files.revision)


def _structure(model: Any) -> str:
    parameters = sorted((name, str(tensor.dtype)) for name, tensor in model.named_parameters(remove_duplicate=False))
    return hashlib.sha256(repr(parameters).encode()).hexdigest()


def _origin_if_gone(model_config: Any, folder: str) -> AbstractContextManager[object]:
    """Llama 4 looks for its vision weights in the folder that its configuration names."""
    launch = loaded_weights_id.files
    if launch is None or hub.is_name(launch.model_path) or launch.are_complete():
        return nullcontext()
    if os.path.exists(f"{folder}/modules.json"):  # EmbeddingGemma would read further weights, which no update loads
        return nullcontext()
    return patch.object(model_config.hf_config, "_name_or_path", folder)


def _redirected(preloaded: _Preloaded) -> AbstractContextManager[object]:
    prepare = upstream.DefaultModelLoader._prepare_weights

    def prepare_other(loader: Any, model_name_or_path: str, *args: Any, **kwargs: Any) -> Any:
        path = preloaded.folder if model_name_or_path == preloaded.model_path else model_name_or_path
        return prepare(loader, path, *args, **kwargs)

    return patch.object(upstream.DefaultModelLoader, "_prepare_weights", prepare_other)


def _without_loading() -> AbstractContextManager[object]:
    nothing = staticmethod(lambda *args, **kwargs: iter(()))
    return patch.multiple(
        upstream.DefaultModelLoader,
        _get_weights_iterator=nothing,
        restore_weights_before_loading=nothing,
        load_weights_and_postprocess=nothing,
    )
