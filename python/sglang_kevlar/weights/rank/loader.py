"""Loads the model of a rank, from its files or from the same rank of another group, whichever is faster.

A rank offers the weights that it has loaded to others (`WeightSource`), until something may change them. So every
offer in a run directory is of the weights that the command line names, and needs no other name. Changes that were made
at run time come later, as behind a load from files (`weights.update_log`).
"""

from __future__ import annotations

import gc
import glob
import logging
import re
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

from sglang.srt.configs.load_config import LoadFormat
from sglang.srt.model_executor import model_runner
from sglang.srt.model_loader import loader as upstream
from sglang.srt.runtime_context import get_exec, get_model
from sglang.srt.weight_cache.protocol import is_ipc_quant_supported

from sglang_kevlar.config import keys
from sglang_kevlar.config.plan import LaunchPlan, Paths, pool_name
from sglang_kevlar.core.weights_name import AT_START, CHANGING
from sglang_kevlar.kv.persistent.startup import weight_files
from sglang_kevlar.kv.replication.sockets import Network, is_network
from sglang_kevlar.kv.transport import TransportError
from sglang_kevlar.weights.layout import size
from sglang_kevlar.weights.rank import cache_daemon
from sglang_kevlar.weights.rank.memory import LoadedWeights, NotCopyableError, WeightMemory
from sglang_kevlar.weights.rank.persistent_gpu import PersistentGpuWeights
from sglang_kevlar.weights.rank.persistent_host import SharedWeights, numa_nodes
from sglang_kevlar.weights.rank.sockets import TransferError, listen
from sglang_kevlar.weights.rank.source import WeightSource
from sglang_kevlar.weights.rank.target import WeightTarget

logger = logging.getLogger(__name__)

#: Files that were read within so many seconds are read again. No copy would gain much.
FAST_FILES = 2.0
#: Bytes a second with which a copy has to come if nobody knows yet how long the files take.
SLOW_FILES = 100e6
#: seconds that another rank has to answer, and seconds until a rank is asked again that is sending to another one
_ANSWER, _AGAIN = 5.0, 0.5

#: where weights came from, besides a group
FILES, KEPT, CACHE, SHARED = "files", "memory", "weight cache", "shared memory"

#: Given the cluster key, returns the endpoints at which ranks of any host offer this rank's shard, each with its group.
FindOffers = Callable[[keys.ClusterKey | None], dict[str, int]]

_HOLDS_WEIGHTS = re.compile(r"\.(safetensors|bin|pth?) ")


class StartWeights:
    """Stands in for the function by which upstream's model runner loads a model."""

    def __init__(
        self,
        plan: LaunchPlan,
        paths: Paths,
        group: int,
        rank: int,
        files_first: bool,
        find_remote_offers: FindOffers | None = None,
    ) -> None:
        """With ``files_first``, weights are copied from another group only if the files cannot be read. Without
        ``find_remote_offers``, they are never copied from another host."""
        self._find_remote_offers = find_remote_offers
        self._plan, self._paths, self._rank, self._files_first = plan, paths, rank, files_first
        try:
            self._key = keys.load(plan.kevlar.cluster_key_file)
        except keys.ClusterKeyError:
            self._key = None  # then other hosts cannot be reached
        self._network = Network(self._key)
        #: whether other ranks with this number may start on this host, and on others
        self._near = plan.kevlar.worker_groups + plan.spare_ranks > 1 and not plan.shares_weights
        self._far = plan.configuration is not None and plan.kevlar.advertise is not None and plan.node is None
        #: where ranks of other hosts can have the weights; empty if they cannot
        self.endpoint = ""
        self._shared: SharedWeights | PersistentGpuWeights | None = None
        if plan.shares_weights:
            # A group may run on the cores of another NUMA node, far from the memory of the first one.
            path = paths.shared_weights(group if numa_nodes() > 1 else 0, rank)
            self._shared = SharedWeights(path, plan.kevlar.start_timeout / 2)
        elif plan.keeps_on_device and not plan.reforms:  # which keep the model itself
            place = paths.shared_weights(group, rank)
            self._shared = PersistentGpuWeights(place, paths.kept_descriptors, f"weights of {pool_name(group, rank)}")
        self._load = model_runner.load_model_with_memory_saver
        self._loaded: LoadedWeights | None = None
        self._origin = KEPT
        model_runner.load_model_with_memory_saver = self._take

    def begin(self, ahead: bool) -> None:
        """An epoch begins. ``ahead``: another one still serves, and has the weights where this one is to find them."""
        if ahead and self.kept is not None:
            self.kept.borrow()

    def go_on(self) -> None:
        """The other epoch has ended. Raises an exception if it has left other weights."""
        if self.kept is not None:
            self.kept.go_on()

    def origin(self) -> str:
        """Where the weights of the epoch that begins came from."""
        origin, self._origin = self._origin, KEPT
        return origin

    @property
    def kept(self) -> PersistentGpuWeights | None:
        """What lets the next rank find the weights on the GPU, if anything does."""
        return self._shared if isinstance(self._shared, PersistentGpuWeights) else None

    def offer(self, group: int, epoch: int) -> list[WeightSource]:
        """Let ranks that start have the weights. To be called when the rank has just joined an epoch."""
        plan, sources = self._plan, list[WeightSource]()
        self.endpoint = ""
        if self._loaded is None or (self.kept is not None and self.kept.name not in (AT_START, CHANGING)):
            return []
        try:
            self._loaded.memory()
            if self._near:
                socket, endpoint = listen(self._network, self._paths.channel(group, epoch, f"offer{self._rank}"))
                sources.append(WeightSource(self._loaded.memory, socket, endpoint, plan.launch_id))
            if self._far and plan.configuration is not None and plan.kevlar.advertise is not None:
                socket, self.endpoint = listen(self._network, plan.kevlar.advertise)
                sources.append(
                    WeightSource(self._loaded.memory, socket, self.endpoint, plan.configuration.model_digest)
                )
        except (TransferError, TransportError, NotCopyableError) as error:
            logger.warning("Groups that start cannot have the weights of this rank: %s", error)
        for source in sources:
            source.start()
        return sources

    def _take(self, **how: Any) -> Any:
        if how["is_draft_worker"]:
            return self._load(**how)
        self._loaded, self._origin = None, FILES
        if self._shared is not None and _why_not(**how) is None:
            # Without files nobody can say that others were put in their place.
            names = weight_files(how["model_config"].model_path)
            files = "\n".join(name for name in names if _HOLDS_WEIGHTS.search(name))
            loaded, there = self._shared.take(files, lambda: self._take_alone(how), lambda: self._without_weights(how))
            self._origin = SHARED if there else self._origin
            self._keep(loaded)
            return loaded
        return self._take_alone(how)

    def _take_alone(self, how: dict[str, Any]) -> Any:
        if not self._near and not self._far:
            return self._from_files_or_cache(how)
        if (reason := _why_not(**how)) is not None:
            logger.info("Groups that start load their weights from files: %s", reason)
            return self._from_files_or_cache(how)
        files_took = self._files_took()
        fast = self._files_first or (files_took is not None and files_took <= FAST_FILES)
        loaded = (None if fast else self._copy(how, files_took)) or self._from_files(how)
        self._keep(loaded)
        return loaded

    def _keep(self, loaded: Any) -> None:
        """Remember where the weights are, for `offer`."""
        try:
            self._loaded = LoadedWeights(loaded.model) if self._near or self._far else None
        except Exception as error:  # this rank has its weights, whatever it is
            logger.warning("Groups that start cannot have the weights of this rank: %s", error)

    def _from_files_or_cache(self, how: dict[str, Any]) -> Any:
        loaded = self._load(**how)
        if cache_daemon.holds(loaded):
            self._origin = CACHE
        return loaded

    def _from_files(self, how: dict[str, Any]) -> Any:
        began = time.monotonic()
        try:
            loaded = self._load(**how)
        except Exception as error:
            logger.warning("The model's files cannot be loaded: %s", error)
            loaded = self._copy(how, self._plan.kevlar.start_timeout)
            if loaded is None:
                raise
            return loaded
        Path(self._paths.files_took(self._rank)).write_text(str(time.monotonic() - began), encoding="utf-8")
        return loaded

    def _files_took(self) -> float | None:
        """How many seconds the last rank of this number on this host needed to load its files."""
        try:
            return float(Path(self._paths.files_took(self._rank)).read_text(encoding="utf-8"))
        except (FileNotFoundError, ValueError):
            return None

    def _copy(self, how: dict[str, Any], within: float | None) -> Any:
        """A model with the weights of another group; None if there is none, or if that would take longer."""
        elsewhere = self._elsewhere()
        if not elsewhere and not self._offers():
            return None
        began, loaded, memory = time.monotonic(), None, None
        try:
            loaded = self._without_weights(how)
            memory = WeightMemory({"": loaded.model}, just_loaded=True)
            length = size(memory.layout)
            deadline = began + (_ANSWER + length / SLOW_FILES if within is None else within)
            group = self._fill(memory, elsewhere, deadline)
        except Exception as error:
            logger.warning("The weights of another group cannot be copied: %s", error)
        else:
            spent = time.monotonic() - began
            logger.info("Weights are those of worker group %d, %.1f MB in %.2f s.", group, length / 1e6, spent)
            self._origin = f"group {group}"
            return loaded
        # The memory is needed for the next try. Modules refer to each other, so it is not free by itself.
        del loaded, memory
        gc.collect()
        return None

    def _without_weights(self, how: dict[str, Any]) -> Any:
        """The model as upstream makes it for any weights."""
        none = {"model_loader_extra_config": None, "ignore_patterns": None}
        config = replace(how["load_config"], load_format=LoadFormat.DUMMY, **none)
        with _no_random_weights():
            return self._load(**{**how, "load_config": config})

    def _fill(self, memory: WeightMemory, elsewhere: dict[str, int], deadline: float) -> int:
        """Returns the group that the weights came from. Raises TransferError."""
        failed: dict[str, str] = {}
        while True:
            known = {**self._offers(), **elsewhere}
            offers = {endpoint: group for endpoint, group in known.items() if endpoint not in failed}
            if not offers:
                raise TransferError("; ".join(failed.values()) or "no group has them any more")
            for endpoint, group in offers.items():
                left = deadline - time.monotonic()
                try:
                    self._target(memory, endpoint, left).fetch()
                    return group
                except TransferError as error:
                    if not error.busy or left < _AGAIN:
                        failed[endpoint] = f"worker group {group}: {error}"
            time.sleep(_AGAIN)

    def _target(self, memory: WeightMemory, endpoint: str, timeout: float) -> WeightTarget:
        plan = self._plan
        common = plan.configuration if is_network(endpoint) else None
        ticket = plan.launch_id if common is None else common.model_digest
        return WeightTarget(memory, self._network, endpoint, ticket, timeout, _ANSWER)

    def _offers(self) -> dict[str, int]:
        """Where the ranks of this host with this one's number offer their weights, and their groups."""
        found = glob.glob(self._paths.offers(self._rank))
        return {f"ipc://{file}": int(re.findall(r"/g(\d+)e\d+\.offer", file)[-1]) for file in sorted(found)}

    def _elsewhere(self) -> dict[str, int]:
        """The same of all groups that a frontend knows, if groups can join it."""
        if not self._far or self._find_remote_offers is None:
            return {}
        return self._find_remote_offers(self._key)


def _why_not(**how: Any) -> str | None:
    """Why another model would not be the same with these weights, or None if it would."""
    model, config = how["model_config"], how["load_config"]
    quantized = getattr(model.hf_config, "quantization_config", None)
    method = model.quantization or ("" if quantized is None else "of an unknown kind")
    reasons = {
        f"--load-format {config.load_format}": type(upstream.get_model_loader(config, model))
        is not upstream.DefaultModelLoader,
        f"quantization {method} may keep something beside the weights": not is_ipc_quant_supported(method, quantized),
        "--enable-eplb moves experts": get_exec().moe.enable_eplb,
        "weights are loaded while graphs are captured": get_model().is_startup_weight_load_overlap,
    }
    return next((reason for reason, holds in reasons.items() if holds), None)


@contextmanager
def _no_random_weights() -> Iterator[None]:
    """On a CPU they would take longer than the copy."""
    fill = upstream.initialize_dummy_weights
    upstream.initialize_dummy_weights = lambda model: None
    try:
        yield
    finally:
        upstream.initialize_dummy_weights = fill
