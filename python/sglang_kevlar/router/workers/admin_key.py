"""Decides which external workers get the key of --worker-admin-api-key."""

from __future__ import annotations

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.router.workers.table import WorkerAddress


def admin_key_of(worker: WorkerAddress, args: KevlarArgs) -> str | None:
    """None for a worker that was added through /workers: the caller of that route could collect the key."""
    return args.worker_admin_api_key if worker.pod or worker.url in args.worker_urls else None
