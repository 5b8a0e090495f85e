"""Loads SGLang in the process that prepares a launch, and tells the operator what its release lacks."""

from __future__ import annotations

import logging
import os

import sglang_cpu
from sglang_cpu import torchvision_shim
from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.upstream import contract, known_warnings, missing_files, patches, releases, state

logger = logging.getLogger(__name__)

#: optional features of the ranks, which would each repeat a warning
_GUARDS = (
    "sampling-guard",
    "logit-processor-guard",
    "slow-grammar-guard",
    "profiler-guard",
    "stuck-watch",
    "adapter-check",
    "adapter-copies",
    "hub-pins",
    "file-pins",
    "weights-guard",
    "update-preload",
    "probe-metrics",
    "streams-first",
    "capacity-reports",
)


def load() -> None:
    """Import SGLang with its plug-ins, and check the essential seams. Raises LaunchRefusedError."""
    try:
        patches.install()
        missing_files.accept_bare_404()
        known_warnings.silence()
        torchvision_shim.install()
        from sglang.srt.plugins import load_plugins

        from sglang_kevlar.upstream import plugin

        # SGLang would only log errors of these two calls, with a traceback, and continue.
        sglang_cpu.register()
        plugin.hooks()
        os.environ[plugin.ENABLE] = "1"
        load_plugins()
        contract.check("prepare")
        if releases.is_untested():
            _check_untested_release()
        plugin.verify_applied()
    except releases.UpstreamMismatchError as mismatch:
        raise LaunchRefusedError(str(mismatch)) from mismatch
    except (ImportError, RuntimeError) as error:
        cause = f"{type(error).__name__}: {error}"
        raise LaunchRefusedError(f"SGLang could not be loaded: {cause}\n{releases.how_to_install()}") from error


def _check_untested_release() -> None:
    """Check all roles now. One early message instead of one per process is worth the extra imports."""
    contract.check("frontend")
    if not sglang_cpu.loads_no_model():
        contract.check("rank")
        contract.check("detokenizer")
    logger.warning("No test has run with SGLang %s. All essential seams are there.", releases.release())
    for patch in patches.left_out():
        logger.warning("SGLang has changed %s, so this fault is not fixed there: %s.", patch.path, patch.why)


def warn_of_lost_features(speculates: bool) -> None:
    """Log each optional feature of the ranks that is off. ``speculates``: the server decodes speculatively."""
    for feature in (*_GUARDS, *(["exact-speculation"] if speculates else [])):
        contract.holds_or_warn(feature)
    if new := state.unlisted_attributes():
        logger.warning(
            "Resumed responses are marked approximate, because requests have state in SGLang %s that is not restored "
            "at a failover: %s.",
            releases.release(),
            ", ".join(new),
        )
