"""Hangs in SGLang's own scheduler and detokenizer, so that our ranks and unmodified servers have the same ones.

A file in the folder `VARIABLE` plants a hang, which lasts until the file is removed.
"""

from __future__ import annotations

import contextlib
import functools
import os
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Literal

VARIABLE = "KEVLAR_TEST_HANGS"
#: Only a request with this ``max_new_tokens`` hangs a scheduler that takes it in, or prefills it.
TRIGGER_TOKENS = 7

Place = Literal["scheduling", "prefill", "decode", "idle", "detokenizer"]


@contextlib.contextmanager
def hang(folder: Path, place: Place, everywhere: bool = False) -> Iterator[Callable[[], bool]]:
    """Within the block, the first process that reaches ``place`` hangs there. Yields whether one does."""
    (folder / f"{place}.{'all' if everywhere else 'first'}").touch()
    try:
        yield lambda: any(folder.glob("*.hangs"))
    finally:
        for file in sorted(folder.iterdir(), key=lambda each: each.suffix == ".hangs"):
            file.unlink(missing_ok=True)


def _reach(place: Place) -> None:
    folder = Path(os.environ[VARIABLE])
    mine = folder / f"{os.getpid()}.hangs"
    with contextlib.suppress(FileNotFoundError):
        (folder / f"{place}.first").rename(mine)
        while mine.exists():
            time.sleep(0.02)
    while (folder / f"{place}.all").exists():
        time.sleep(0.02)


def _plant(owner: type, name: str, place_of: Callable[..., Place | None]) -> None:
    original = getattr(owner, name)

    @functools.wraps(original)
    def planted(self: Any, *args: Any, **options: Any) -> Any:
        if (place := place_of(*args[:1])) is not None:
            _reach(place)
        return original(self, *args, **options)

    setattr(owner, name, planted)


def _is_trigger(request: Any) -> bool:
    return request.sampling_params.max_new_tokens == TRIGGER_TOKENS


def _place_of_pass(batch: Any) -> Place | None:
    if batch.forward_mode.is_decode():
        return "decode"
    return "prefill" if any(map(_is_trigger, batch.reqs)) else None


def install() -> None:
    from sglang.srt.managers.detokenizer_manager import DetokenizerManager
    from sglang.srt.managers.scheduler import Scheduler

    _plant(Scheduler, "handle_generate_request", lambda request: "scheduling" if _is_trigger(request) else None)
    _plant(Scheduler, "run_batch", _place_of_pass)
    _plant(Scheduler, "on_idle", lambda: "idle")
    _plant(DetokenizerManager, "handle_batch_token_id_out", lambda _: "detokenizer")
