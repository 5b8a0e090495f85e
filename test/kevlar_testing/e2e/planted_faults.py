"""Faults in a rank's optional features and forward passes. Files in KEVLAR_TEST_PLANTED turn them on, at any time.

``FEATURE.raises`` and ``FEATURE.wrong`` apply to all ranks. ``PID.spins`` and ``PID.aborts`` apply to decode steps.
``PID.FEATURE.reports`` holds the message of a GPU's error, which surfaces in that feature's code.
With ``forced-decode.unseen`` the output has the forced tokens, but the model gets the sampled ones.
With ``probes.raise-slowly`` each decode step of a probe raises, and takes all the time of the poison search to do so.
"""

from __future__ import annotations

import os
import random
import time
from pathlib import Path

from sglang_kevlar.kv.persistent.page_hashing import PageHasher
from sglang_kevlar.kv.replication.pool_rows import PoolRows
from sglang_kevlar.upstream import sampling_guard
from sglang_kevlar.worker import forced_decode, poison_bisect
from sglang_kevlar.worker.messages import audit_feature, is_audit_probe
from sglang_kevlar.worker.scheduler import KevlarScheduler


def _is_planted(name: str) -> bool:
    return Path(os.environ["KEVLAR_TEST_PLANTED"], name).exists()


def _plant(feature: str, owner, name: str, wrong) -> None:
    """``wrong`` gets the original function, and its arguments."""
    original = getattr(owner, name)

    def faulty(*args, **options):
        if _is_planted(f"{feature}.raises"):
            raise RuntimeError(f"planted in {feature}")
        if _is_planted(report := f"{os.getpid()}.{feature}.reports"):
            raise RuntimeError(Path(os.environ["KEVLAR_TEST_PLANTED"], report).read_text())
        return wrong(original, *args, **options) if _is_planted(f"{feature}.wrong") else original(*args, **options)

    setattr(owner, name, faulty)


def install() -> None:
    from sglang.srt.model_executor.model_runner import ModelRunner

    def hash_other_pages(original, hasher, ended, req, pages, *more):
        return original(hasher, ended, req, pages[::-1].copy(), *more)

    _plant("sampling-guard", sampling_guard, "guard", lambda *_: None)
    _plant("forced-decode", forced_decode, "_force_tokens", lambda *_: None)
    _plant("kv-replication", PoolRows, "read", lambda original, rows, slots: original(rows, slots + 1))
    _plant("kv-promotion", PoolRows, "write", lambda *_: None)
    _plant("persistent-kv", PageHasher, "hash_context", hash_other_pages)
    process, forward = KevlarScheduler.process_batch_result, ModelRunner.forward

    def process_probes(scheduler, batch, result):
        if (
            batch.forward_mode.is_decode()
            and any(map(is_audit_probe, batch.reqs))
            and _is_planted("probes.raise-slowly")
        ):
            time.sleep(0 if scheduler.trial is None else poison_bisect.SEARCH_TIMEOUT_S)
            raise RuntimeError("planted in a probe's decode step")
        probes = [req for req in batch.reqs if req.sampling_params.custom_params and batch.forward_mode.is_extend()]
        features = [audit_feature(req.sampling_params.max_new_tokens) for req in probes]
        for feature in features:
            if _is_planted(f"{feature}.raises"):
                raise RuntimeError(f"planted in {feature}")
        process(scheduler, batch, result)
        for req, feature in zip(probes, features, strict=True):
            if _is_planted(f"{feature}.wrong"):
                scores = req.logprob.input_token_logprobs_val
                scores[1:] = [random.uniform(-50, -25) for _ in scores[1:]]

    force, replaced = forced_decode._force_tokens, []

    def force_unseen(sampled, known):
        if _is_planted("forced-decode.unseen") and not replaced:
            replaced.append(sampled.clone())
        force(sampled, known)

    def forward_or_fail(runner, batch, *args, **options):
        if replaced:
            batch.input_ids = replaced.pop().to(batch.input_ids.dtype)
        while batch.forward_mode.is_decode() and _is_planted(f"{os.getpid()}.spins"):
            pass
        if batch.forward_mode.is_decode() and _is_planted(f"{os.getpid()}.aborts"):
            os.abort()
        return forward(runner, batch, *args, **options)

    forced_decode._force_tokens = force_unseen
    KevlarScheduler.process_batch_result, ModelRunner.forward = process_probes, forward_or_fail
