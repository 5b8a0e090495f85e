"""Loads a rank's model from its files or from the same rank of another group, whichever is faster.

A rank offers its loaded weights to other ranks (`WeightSource`) until a request may have changed them. So every offer
in a run directory holds the weights that the command line names. Runtime updates are replayed afterwards, as they are
after a load from files (`weights.update_log`). After an update from disk, a rank that would have to read the launch's
files reads the update's instead (`weights.rank.preload`).
"""

from __future__ import annotations

import contextlib
import gc
import glob
import logging
import re
import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

from sglang.srt.configs.load_config import LoadFormat
from sglang.srt.model_executor import model_runner
from sglang.srt.model_loader import loader as upstream
from sglang.srt.runtime_context import get_exec, get_model
from sglang.srt.weight_cache.protocol import is_ipc_quant_supported

from sglang_kevlar.config import keys
from sglang_kevlar.config.files import write_atomically
from sglang_kevlar.config.load_records import LastUpdate
from sglang_kevlar.config.plan import LaunchPlan, Paths, pool_name
from sglang_kevlar.config.weight_files import WeightFiles
from sglang_kevlar.core import clock
from sglang_kevlar.core.weights_name import AT_START, CHANGING, PRELOADED
from sglang_kevlar.kv.replication.sockets import Network, is_network
from sglang_kevlar.kv.transport import TransportError
from sglang_kevlar.upstream import contract, hub
from sglang_kevlar.weights.layout import size
from sglang_kevlar.weights.rank import cache_daemon
from sglang_kevlar.weights.rank.changes import RankChanges
from sglang_kevlar.weights.rank.memory import LoadedWeights, NotCopyableError, WeightMemory
from sglang_kevlar.weights.rank.persistent_gpu import PersistentGpuWeights
from sglang_kevlar.weights.rank.persistent_host import SharedWeights, numa_nodes
from sglang_kevlar.weights.rank.preload import UpdatePreload
from sglang_kevlar.weights.rank.sockets import TransferError, listen
from sglang_kevlar.weights.rank.source import WeightSource
from sglang_kevlar.weights.rank.target import WeightTarget
from sglang_kevlar.worker.weights_id import loaded_weights_id

logger = logging.getLogger(__name__)

#: If the files loaded within this time before, they are loaded again: a copy would gain little.
FAST_FILES_S = 2.0
#: The minimum speed of a copy while the files' loading time is unknown.
MIN_COPY_BYTES_PER_S = 100e6
#: how long another rank has to reply, and when to retry a rank that is busy sending
_REPLY_TIMEOUT_S, _RETRY_DELAY_S = 5.0, 0.5

#: the origins of weights, besides another group
FILES, MEMORY, CACHE, SHARED = "files", "memory", "weight cache", "shared memory"

#: Given the cluster key, returns the endpoints at which ranks of any host offer this rank's shard, each with its group.
FindOffers = Callable[[keys.ClusterKey | None], dict[str, int]]


class StartWeights:
    """Replaces the function with which SGLang's model runner loads a model."""

    def __init__(
        self,
        plan: LaunchPlan,
        paths: Paths,
        group: int,
        rank: int,
        files_first: bool,
        find_remote_offers: FindOffers | None = None,
        daemon: cache_daemon.Supervised | None = None,
    ) -> None:
        """With ``files_first``, weights are copied from another group only if the files cannot be read. Without
        ``find_remote_offers``, they are never copied from another host. With ``daemon``, they are only mapped."""
        self._daemon = daemon
        #: see `take_daemon_wait_s`
        self._daemon_wait_s = 0.0 if daemon is None else daemon.waited_s
        self._find_remote_offers = find_remote_offers
        self._plan, self._paths, self._rank, self._files_first = plan, paths, rank, files_first
        try:
            self._key = keys.load(plan.kevlar.cluster_key_file)
        except keys.ClusterKeyError:
            self._key = None  # then other hosts cannot be reached
        self._network = Network(self._key)
        #: whether other ranks with this number may start on this host (`_near`), and on other hosts (`_far`)
        self._near = plan.kevlar.worker_groups + plan.spare_ranks > 1 and not plan.shares_weights
        self._far = plan.configuration is not None and plan.kevlar.advertise is not None and plan.node is None
        if plan.is_reduced:  # ranks of other groups with this number hold another shard
            self._near = self._far = False
        #: where ranks of other hosts can fetch the weights; empty if they cannot
        self.endpoint = ""
        self._shared: SharedWeights | PersistentGpuWeights | None = None
        if plan.shares_weights and daemon is None:
            # A group may run on the cores of another NUMA node, far from the memory of the first one.
            path = paths.shared_weights(group if numa_nodes() > 1 else 0, rank)
            self._shared = SharedWeights(path, plan.kevlar.start_timeout / 2)
        elif plan.keeps_on_device and not plan.reforms and daemon is None:  # a re-forming rank retains its model
            place = paths.shared_weights(group, rank)
            self._shared = PersistentGpuWeights(place, paths.kept_descriptors, f"weights of {pool_name(group, rank)}")
        self.preload = UpdatePreload(paths, group, rank, is_first_on_host=rank == plan.ranks.start)
        self.changes = RankChanges()
        self._load = model_runner.load_model_with_memory_saver
        self._loaded: LoadedWeights | None = None
        self._origin = MEMORY
        model_runner.load_model_with_memory_saver = self._take

    def begin(self, ahead: bool) -> None:
        """An epoch begins. ``ahead``: it is a warm standby, which maps the serving rank's weights."""
        if ahead and self.gpu_weights is not None:
            self.gpu_weights.borrow()

    def promote(self) -> None:
        """Promotion: take over the previous epoch's weights. Raises an exception if they have changed meanwhile."""
        if self.gpu_weights is not None:
            self.gpu_weights.promote()

    def origin(self) -> str:
        """Where this epoch's weights came from. Call this once per epoch."""
        origin, self._origin = self._origin, MEMORY
        return origin

    def take_daemon_wait_s(self) -> float:
        """For how long this epoch has waited until its daemon had loaded the files. Call this once per epoch."""
        waited_s, self._daemon_wait_s = self._daemon_wait_s, 0.0
        return waited_s

    @property
    def gpu_weights(self) -> PersistentGpuWeights | None:
        """The GPU memory in which the weights outlive this rank, if any."""
        return self._shared if isinstance(self._shared, PersistentGpuWeights) else None

    @property
    def weights_name(self) -> str:
        """What a starting rank reports (`core.weights_name`); empty for the launch's weights in ordinary memory."""
        if self.preload.is_unconfirmed:
            return PRELOADED
        return "" if self.gpu_weights is None else self.gpu_weights.name

    def offer(self, group: int, epoch: int) -> list[WeightSource]:
        """Offer the weights to starting ranks. Call this when the rank has just joined an epoch."""
        plan, sources = self._plan, list[WeightSource]()
        weights_id = loaded_weights_id.value
        self.endpoint = ""
        has_kept_update = self.gpu_weights is not None and self.gpu_weights.name not in (AT_START, CHANGING)
        if self._loaded is None or has_kept_update or self.changes.has_written_weights:
            return []
        try:
            self._loaded.memory()
            if self._near:
                socket, endpoint = listen(self._network, self._paths.channel(group, epoch, f"offer{self._rank}"))
                sources.append(WeightSource(self._loaded.memory, socket, endpoint, plan.launch_id, weights_id))
            if self._far and plan.configuration is not None and plan.kevlar.advertise is not None:
                socket, self.endpoint = listen(self._network, plan.kevlar.advertise)
                sources.append(
                    WeightSource(
                        self._loaded.memory, socket, self.endpoint, plan.configuration.tensor_format, weights_id
                    )
                )
        except (TransferError, TransportError, NotCopyableError) as error:
            logger.warning("This rank cannot offer its weights to starting groups: %s", error)
        for source in sources:
            source.start()
        return sources

    def _take(self, **options: Any) -> Any:
        if options["is_draft_worker"]:
            self.preload.on_draft(options)
            return self._load(**options)
        self._loaded, self._origin = None, FILES
        if self._daemon is not None:
            self._origin = FILES if self._daemon_wait_s else CACHE
            with loaded_weights_id.mapping(self._daemon.weights_id):
                return self._load(**options)
        update = self.preload.choose(options)
        if update is not None and not self._can_map(options):
            return self._take_update(update, options)
        with self.preload.naming_the_update(options):
            loaded = self._take_launch_weights(options)
        self.preload.on_launch_weights(loaded)
        return loaded

    def _can_map(self, options: dict[str, Any]) -> bool:
        """Whether this rank gets a model from memory, without reading any weight files."""
        if self._shared is None or _why_not(**options) is not None:
            return False
        if isinstance(self._shared, PersistentGpuWeights):
            return self._shared.is_borrowed
        return self._shared.can_map(_owner(options))

    def _take_update(self, update: LastUpdate, options: dict[str, Any]) -> Any:
        load = partial(self.preload.load, update, partial(self._load, **options), options)
        if self.gpu_weights is None or _why_not(**options) is not None:
            return load()
        return self.gpu_weights.take_preloaded(loaded_weights_id.of_launch(), load)

    def _take_launch_weights(self, options: dict[str, Any]) -> Any:
        if self._shared is not None and _why_not(**options) is None:
            loaded, was_shared = self._shared.take(
                _owner(options), lambda: self._take_alone(options), lambda: self._without_weights(options)
            )
            if was_shared:
                self._origin = SHARED
                loaded_weights_id.value = self._shared.mapped_id
            self._keep(loaded)
            return loaded
        return self._take_alone(options)

    def _take_alone(self, options: dict[str, Any]) -> Any:
        if not self._near and not self._far:
            return self._from_files_or_cache(options)
        if (reason := _why_not(**options)) is not None:
            logger.info("Weights are not copied between groups at startup: %s", reason)
            return self._from_files_or_cache(options)
        files_took = self._files_took()
        fast = self._files_first or (files_took is not None and files_took <= FAST_FILES_S)
        loaded = (None if fast else self._copy(options, files_took)) or self._from_files(options)
        self._keep(loaded)
        return loaded

    def _keep(self, loaded: Any) -> None:
        """Remember where the weights are, for `offer`."""
        try:
            self._loaded = LoadedWeights(loaded.model) if self._near or self._far else None
        except Exception as error:  # whatever the error, this rank itself has its weights
            logger.warning("This rank cannot offer its weights to starting groups: %s", error)

    def _from_files_or_cache(self, options: dict[str, Any]) -> Any:
        loaded = self._load(**options)
        if cache_daemon.holds(loaded):
            self._origin = CACHE
            self._identify_daemon_weights()
        return loaded

    def _identify_daemon_weights(self) -> None:
        """A daemon keeps its weights when the files are replaced, so the id from its first mapping stays valid."""
        if cache_daemon.last_mapped is None:
            return
        record = Path(self._paths.daemon_weights_id(*cache_daemon.last_mapped))
        with contextlib.suppress(OSError):
            if not record.exists():
                write_atomically(str(record), loaded_weights_id.value.encode())
            loaded_weights_id.value = record.read_text(encoding="utf-8")

    def _from_files(self, options: dict[str, Any]) -> Any:
        began = clock.monotonic()
        try:
            loaded = self._load(**options)
        except Exception as error:
            logger.warning("The model's files cannot be loaded: %s", error)
            loaded = self._copy(options, self._plan.kevlar.start_timeout, must_match_files=False)
            if loaded is None:
                raise
            return loaded
        Path(self._paths.disk_load_seconds(self._rank)).write_text(str(clock.monotonic() - began), encoding="utf-8")
        return loaded

    def _files_took(self) -> float | None:
        """How many seconds the last rank with this number on this host took to load its files."""
        try:
            return float(Path(self._paths.disk_load_seconds(self._rank)).read_text(encoding="utf-8"))
        except (FileNotFoundError, ValueError):
            return None

    def _copy(self, options: dict[str, Any], within: float | None, must_match_files: bool = True) -> Any:
        """A model with another group's weights. None if no group offers them, or if the copy fails or times out.

        ``must_match_files``: refuse other weights than those in the files, which the group's other ranks may read.
        """
        remote_offers = self._remote_offers()
        if not remote_offers and not self._offers():
            return None
        expected_id = loaded_weights_id.of_files() if must_match_files else ""
        began, loaded, memory = clock.monotonic(), None, None
        try:
            loaded = self._without_weights(options)
            memory = WeightMemory({"": loaded.model}, just_loaded=True)
            length = size(memory.layout)
            deadline = began + (_REPLY_TIMEOUT_S + length / MIN_COPY_BYTES_PER_S if within is None else within)
            group = self._fill(memory, remote_offers, deadline, expected_id)
        except Exception as error:
            logger.warning("The weights of another group cannot be copied: %s", error)
        else:
            spent = clock.monotonic() - began
            logger.info("Copied the weights from worker group %d: %.1f MB in %.2f s.", group, length / 1e6, spent)
            self._origin = f"group {group}"
            return loaded
        # The next attempt needs the memory. Modules have reference cycles, so only a collection frees them.
        del loaded, memory
        gc.collect()
        return None

    def _without_weights(self, options: dict[str, Any]) -> Any:
        """The model as SGLang constructs it, with uninitialized weights."""
        none = {"model_loader_extra_config": None, "ignore_patterns": None}
        config = replace(options["load_config"], load_format=LoadFormat.DUMMY, **none)
        # The dummy loader's random initialization takes longer on a CPU than the copy.
        with patch.object(upstream, "initialize_dummy_weights", lambda model: None):
            return self._load(**{**options, "load_config": config})

    def _fill(self, memory: WeightMemory, remote_offers: dict[str, int], deadline: float, expected_id: str) -> int:
        """Returns the group that the weights came from. Raises TransferError."""
        failed: dict[str, str] = {}
        while True:
            known = {**self._offers(), **remote_offers}
            offers = {endpoint: group for endpoint, group in known.items() if endpoint not in failed}
            if not offers:
                raise TransferError("; ".join(failed.values()) or "no group offers them any more")
            for endpoint, group in offers.items():
                left = deadline - clock.monotonic()
                try:
                    target = self._target(memory, endpoint, left, expected_id)
                    target.fetch()
                    loaded_weights_id.value = target.weights_id
                    return group
                except TransferError as error:
                    if not error.busy or left < _RETRY_DELAY_S:
                        failed[endpoint] = f"worker group {group}: {error}"
            time.sleep(_RETRY_DELAY_S)

    def _target(self, memory: WeightMemory, endpoint: str, timeout: float, expected_id: str) -> WeightTarget:
        plan = self._plan
        common = plan.configuration if is_network(endpoint) else None
        ticket = plan.launch_id if common is None else common.tensor_format
        return WeightTarget(memory, self._network, endpoint, ticket, timeout, _REPLY_TIMEOUT_S, expected_id)

    def _offers(self) -> dict[str, int]:
        """The endpoints at which this host's ranks with the same number offer their weights, each with its group."""
        found = glob.glob(self._paths.offers(self._rank))
        return {f"ipc://{file}": int(re.findall(r"/g(\d+)e\d+\.offer", file)[-1]) for file in sorted(found)}

    def _remote_offers(self) -> dict[str, int]:
        """Like `_offers`, for all groups that a frontend knows. Empty unless groups of other hosts can join."""
        if not self._far or self._find_remote_offers is None:
            return {}
        return self._find_remote_offers(self._key)


def _owner(options: dict[str, Any]) -> str:
    """See `SharedWeights.take`."""
    path = options["model_config"].model_path
    # A commit never changes, but another rank may still be downloading it.
    is_pinned = hub.is_name(path) and contract.holds("hub-pins")
    return "" if is_pinned else (loaded_weights_id.files or WeightFiles(path)).identify()


def _why_not(**options: Any) -> str | None:
    """Why a copy of the weights would not yield the same model, or None if it would."""
    model, config = options["model_config"], options["load_config"]
    quantized = getattr(model.hf_config, "quantization_config", None)
    method = model.quantization or ("" if quantized is None else "of an unknown kind")
    reasons = {
        f"--load-format {config.load_format}": type(upstream.get_model_loader(config, model))
        is not upstream.DefaultModelLoader,
        f"quantization {method} may keep state outside the weight tensors": not is_ipc_quant_supported(
            method, quantized
        ),
        "--enable-eplb moves experts": get_exec().moe.enable_eplb,
        "weights are loaded while graphs are captured": get_model().is_startup_weight_load_overlap,
    }
    return next((reason for reason, holds in reasons.items() if holds), None)
