"""The parts of SGLang that run in a trainer's own processes."""

from __future__ import annotations

from types import SimpleNamespace

from sglang.srt import utils
from sglang.srt.entrypoints.server_utils import set_prometheus_multiproc_dir
from sglang.srt.weight_sync import utils as weight_sync


def prepare_for_verl() -> None:
    """verl 0.9.1 was written for SGLang 0.5. Call this before verl's SGLang modules are imported."""
    utils.set_prometheus_multiproc_dir = set_prometheus_multiproc_dir
    # No engine runs in the process that sends the weights, and verl's rollouts have no pipeline stages.
    weight_sync.get_parallel = lambda: SimpleNamespace(pp_size=1)
