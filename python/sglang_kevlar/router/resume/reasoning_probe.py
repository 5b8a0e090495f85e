"""Finds out how a model marks its reasoning, so that a chat can resume from its text."""

from __future__ import annotations

from sglang_kevlar.router.resume.stream import ResumeSettings, Worker


async def probe(worker: Worker, settings: ResumeSettings) -> None:
    """Set ``settings.reasoning_markers``. The relay calls this in the background whenever a worker begins to serve."""
