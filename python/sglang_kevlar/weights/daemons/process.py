"""The process of one weight cache daemon: SGLang's own, set up like the rank that it serves.

So it has that rank's GPU, the launch's commit of the model, and its copy of the configuration.
"""

from __future__ import annotations

import os
import signal
import threading
from functools import partial
from typing import Any
from unittest.mock import patch

import setproctitle
from sglang.srt.arg_groups.overrides import resolving_view
from sglang.srt.runtime_context import SpawnRanks, publish, spawn_world_rank
from sglang.srt.weight_cache import daemon as upstream
from sglang.srt.weight_cache.daemon import WeightCacheDaemon

from sglang_kevlar.runtime.bootstrap import error_status
from sglang_kevlar.weights.rank.cache_daemon import ignore_files
from sglang_kevlar.worker.rank import Rank
from sglang_kevlar.worker.weights_id import loaded_weights_id


class SupervisedDaemon(WeightCacheDaemon):  # type: ignore[misc]
    def __init__(self, rank: Rank, timeout: threading.Timer, **options: Any) -> None:
        """``timeout``: ends a load that takes too long. ``options``: those of SGLang's class."""
        super().__init__(**options)
        self._rank = rank
        self._timeout = timeout
        # SGLang's paths in /tmp would outlast a SIGKILL, and other servers would map weights that may go at any time.
        self.socket_path = rank.membership.paths.daemon_socket(rank.membership.group, rank.number)
        self.ready_path = f"{self.socket_path}.ready"

    def load(self) -> None:
        rank = self._rank
        world_rank = spawn_world_rank(rank.server_args, tp_rank=rank.tp_rank, pp_rank=rank.pp_rank)
        # The check of the model's files reads the flags, which SGLang would publish only during the load.
        place = SpawnRanks(world_rank=world_rank, dp_rank=None, gpu_id=rank.gpu_id)
        publish(rank.server_args, role="weight_cache_daemon", ranks=place)
        with loaded_weights_id.loading_launch():
            super().load()

    def serve(self) -> None:
        self._timeout.cancel()
        self._rank.membership.status.send({"status": "loaded", "weights_id": loaded_weights_id.value})
        # SGLang's handlers would end a daemon, and so its ranks, when a SIGTERM to all processes begins a drain.
        with patch.object(signal, "signal"):
            super().serve()


def serve(rank: Rank, rendezvous: str) -> bool:
    """Load the weights together with the other daemons at ``rendezvous``, and serve them until a signal comes."""
    setproctitle.setproctitle(f"sglang::weight_cache_daemon{rank.number}")
    view = resolving_view(rank.server_args)

    def time_out() -> None:
        error = TimeoutError(f"the load takes longer than --weight-cache-timeout {view.weight_cache_timeout}")
        rank.membership.status.send(error_status(error))
        os._exit(1)

    timeout = threading.Timer(view.weight_cache_timeout, time_out)
    timeout.start()
    ignore_files()
    upstream.LoadConfig = partial(upstream.LoadConfig, download_dir=view.download_dir)  # SGLang's daemon omits it
    upstream.WeightCacheDaemon = partial(SupervisedDaemon, rank, timeout)
    upstream.run_weight_cache_daemon(rank.server_args, rank.gpu_id, rank.tp_rank, rank.pp_rank, rendezvous)
    return True
