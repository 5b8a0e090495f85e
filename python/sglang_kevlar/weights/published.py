"""Loads the weight versions that a trainer publishes to a folder, with rolling updates.

FOLDER/weight_v000007/...             or FOLDER/updates/weight_v000007/...
FOLDER/latest                         a file with the name of that folder, written last

A new run of the trainer may publish other weights under a name that was used before. So the marker counts as new
whenever it is written, and the files' fingerprint says whether the groups have those weights already.
"""

from __future__ import annotations

import asyncio
import logging
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from sglang.srt.managers.io_struct import UpdateWeightFromDiskReqInput

from sglang_kevlar.config.plan import WEIGHTS_GRACE_S
from sglang_kevlar.config.weight_files import WeightFiles
from sglang_kevlar.core import clock
from sglang_kevlar.core.weights_name import may_be_same
from sglang_kevlar.weights.pulled import VERSION, is_delta

if TYPE_CHECKING:
    from sglang_kevlar.weights.admin import WeightsAdmin

logger = logging.getLogger(__name__)

#: the file that publishes a version; its text may begin with the name of the trainer's run and a slash
MARKER = "latest"
#: the subfolders that may contain versions
_SUBFOLDERS = ("", "updates")
_MAX_NAME_LENGTH = 255
#: how often to read the marker
POLL_INTERVAL_S = 0.5
#: delay before retrying a version that failed to load
RETRY_INTERVAL_S = 10.0
#: How long to wait for a second group, so that one can serve while the other loads. After that, the update is applied
#: to all groups at once and blocks all requests.
SECOND_GROUP_TIMEOUT_S = 60.0


@dataclass(frozen=True)
class Publication:
    #: name of the version's folder
    name: str
    #: the version that responses report: the number in the folder's name, or else the whole name
    version: str
    #: the trainer's run; empty if the marker names none
    run: str = ""


def read_marker(text: str) -> Publication | None:
    """Parse the marker. Returns None if it is still empty. Raises ValueError."""
    run, _, name = text.strip().rpartition("/")
    if not text.strip():
        return None
    if name in ("", ".", "..") or len(name) > _MAX_NAME_LENGTH or not name.isprintable():
        raise ValueError(f"{MARKER} must name a folder, got {text[:64]!r}")
    numbered = VERSION.fullmatch(name)
    return Publication(name, str(int(numbered[1])) if numbered else name, run)


@dataclass(frozen=True)
class _Marker:
    publication: Publication
    #: of the version's folder
    path: str
    #: the modification time of the marker
    written_ns: int


class PublishedWeights:
    """Polls ``folder`` for as long as the server runs, and loads new versions through ``admin``."""

    def __init__(self, folder: str, admin: WeightsAdmin) -> None:
        self._folder = Path(folder)
        self._admin = admin
        self._task: asyncio.Task[None] | None = None
        self._loaded: _Marker | None = None
        self._error: str | None = None
        self._alone_since: float | None = None

    def start(self) -> None:
        self._task = asyncio.create_task(self._run())

    async def close(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.wait([self._task])

    def status(self) -> dict[str, Any]:
        """The ``published`` section of /kevlar/status."""
        version = None if self._loaded is None else self._loaded.publication.version
        return {"folder": str(self._folder), "weight_version": version, "error": self._error}

    async def _run(self) -> None:
        while True:
            try:
                seconds = POLL_INTERVAL_S if await self._poll() else RETRY_INTERVAL_S
            except Exception as error:  # after any error, a later version may still load
                self._set_error(str(getattr(error, "detail", error)) or type(error).__name__)
                seconds = POLL_INTERVAL_S
            await asyncio.sleep(seconds)

    def _set_error(self, error: str | None) -> None:
        if error is not None and error != self._error:
            logger.warning("weights published to %s: %s", self._folder, error)
        self._error = error

    async def _poll(self) -> bool:
        """Load the newest version if the groups do not have it. Returns False if it could not be loaded."""
        found = await asyncio.to_thread(self._newest)  # a network file system may be slow
        if found is None or found == self._loaded:
            self._set_error(None)
            return True
        publication, path = found.publication, found.path
        if not await self._is_served(found):
            update = UpdateWeightFromDiskReqInput(model_path=path, weight_version=publication.version)
            error = await (self._all_at_once(update) if self._is_alone() else self._rolling_update(update))
            if error is not None:
                self._set_error(f"version {publication.version}: {error}")
                return False
        self._loaded = found
        self._set_error(None)
        return True

    async def _is_served(self, marker: _Marker) -> bool:
        """Whether the groups have these weights, as after a restart of the frontend, or a marker written twice."""
        changes = self._admin.changes
        loaded = changes.weights
        if loaded is None or loaded.model_path != marker.path:
            return False
        # A fingerprint only samples the files, so another run's weights are loaded in any case.
        is_same_run = self._loaded is None or self._loaded.publication.run == marker.publication.run
        if not is_same_run or changes.weight_version != marker.publication.version:
            return False
        files = WeightFiles(marker.path, loaded.load_format or "auto")
        return may_be_same(await asyncio.to_thread(files.identify), changes.fingerprint)

    def _newest(self) -> _Marker | None:
        try:
            written_ns = (self._folder / MARKER).stat().st_mtime_ns
            publication = read_marker((self._folder / MARKER).read_text(encoding="utf-8"))
        except FileNotFoundError:
            return None
        if publication is None:
            return None
        places = [self._folder / place / publication.name for place in _SUBFOLDERS]
        path = next((place for place in places if place.is_dir()), None)
        if path is None:
            raise ValueError(f"{MARKER} names {publication.name}, which does not exist")
        if is_delta(path):
            raise ValueError(f"{publication.name} is a delta; only whole checkpoints can be loaded")
        return _Marker(publication, str(path), written_ns)

    def _is_alone(self) -> bool:
        """Whether no second group serves, and none is expected soon."""
        if self._admin.count_groups() == 1:
            return True
        if self._admin.count_up_to_date() > 1:
            self._alone_since = None
            return False
        self._alone_since = self._alone_since or clock.monotonic()
        return clock.monotonic() - self._alone_since > SECOND_GROUP_TIMEOUT_S

    async def _all_at_once(self, update: UpdateWeightFromDiskReqInput) -> str | None:
        done, reason, _ = await self._admin.manager.update_weights_from_disk(update, None)
        return None if done else reason

    async def _rolling_update(self, update: UpdateWeightFromDiskReqInput) -> str | None:
        await self._admin.roll_weights(update, WEIGHTS_GRACE_S)
        while self._admin.rolling.in_progress:
            await asyncio.sleep(POLL_INTERVAL_S)
        status = self._admin.rolling.status()
        return None if status is None else status["error"]
