"""Polls the server's status ten times a second, and records changes as timeline events."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable

import aiohttp
import msgspec

POLL_INTERVAL_S = 0.1
REQUEST_TIMEOUT_S = 10.0


class Pids(msgspec.Struct):
    supervisor: int | None = None
    ranks: list[int] = []
    detokenizer: int | None = None


class _Store(msgspec.Struct):
    rejected_frames: int = 0
    wrong_blocks: int = 0


class _Shadow(msgspec.Struct):
    to: int | str | None = None
    resyncs: int = 0
    store: _Store = msgspec.field(default_factory=_Store)


class Group(msgspec.Struct):
    id: int
    state: str
    epoch: int
    pids: Pids
    running: int = 0
    cause: str = ""
    shadow: _Shadow | None = None
    name: str = ""
    #: "local" for a group on the server's host
    link: str = "local"

    @property
    def serves(self) -> bool:
        """Whether requests are routed to the group. That includes a suspect group."""
        return self.state in ("ready", "suspect")


class Failover(msgspec.Struct):
    """A failover in the status. Its counts grow until all of its requests have resumed."""

    at: str
    group: int
    cause: str
    detect_ms: float
    redirected: int
    recomputed_tokens: int
    restored_tokens: int


class Corruption(msgspec.Struct):
    at: str
    state: str


class Integrity(msgspec.Struct):
    findings: list[Corruption]


class Status(msgspec.Struct):
    uptime_s: float
    groups: list[Group]
    failovers: list[Failover]
    integrity: Integrity | None = None

    def repairs(self) -> set[str]:
        """When audits found the corruptions that are repaired."""
        findings = [] if self.integrity is None else self.integrity.findings
        return {finding.at for finding in findings if finding.state == "repaired"}

    def ready(self) -> list[int]:
        return [group.id for group in self.groups if group.state == "ready"]

    def all_ready(self) -> bool:
        return len(self.ready()) == len(self.groups)


class UnreachableError(Exception):
    """The server is unreachable, or is not SGLang-Kevlar. The message says which."""


class Watch:
    """Polls /kevlar/status under ``url``. ``status`` is the latest result; ``record`` is called for every change."""

    def __init__(self, http: aiohttp.ClientSession, url: str, record: Callable[..., None]) -> None:
        self._http = http
        self._url = url
        self._record = record
        self._decoder = msgspec.json.Decoder(Status)
        self._changed = asyncio.Condition()
        self._task: asyncio.Task[None] | None = None
        self.status = Status(uptime_s=0.0, groups=[], failovers=[])
        #: whether the last poll succeeded
        self.reachable = False
        #: since when all groups have been ready, in monotonic seconds; None while any group is not
        self.all_ready_since: float | None = None
        #: failovers since `start`, by time and group
        self.failovers: dict[tuple[str, int], Failover] = {}
        self._earlier: set[tuple[str, int]] = set()
        #: number of frontend restarts observed
        self.new_frontends = 0
        #: seconds from each loss of a group until it served again
        self.recovery_times: list[float] = []
        self._lost_at: dict[int, float] = {}
        self._counters: dict[tuple[int, int], tuple[int, int, int]] = {}
        #: totals over all groups: resyncs of KV replication, frames that stores rejected, and wrong blocks
        self.resyncs = self.rejected_frames = self.wrong_blocks = 0

    async def start(self) -> None:
        """Raises UnreachableError."""
        await self._poll()
        self._task = asyncio.create_task(self._run())

    async def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)

    async def wait(self, condition: Callable[[Status], bool], timeout: float) -> bool:
        """Wait until a poll that finishes after this call satisfies ``condition``. Returns False on a timeout."""
        try:
            async with asyncio.timeout(timeout), self._changed:
                await self._changed.wait()
                await self._changed.wait_for(lambda: self.reachable and condition(self.status))
        except TimeoutError:
            return False
        return True

    async def _run(self) -> None:
        while True:
            try:
                await self._poll()
            except UnreachableError as error:
                if self.reachable:
                    self.reachable = False
                    self._record("unreachable", reason=str(error))
            async with self._changed:
                self._changed.notify_all()
            await asyncio.sleep(POLL_INTERVAL_S)

    async def _poll(self) -> None:
        try:
            async with self._http.get(
                f"{self._url}/kevlar/status", timeout=aiohttp.ClientTimeout(total=REQUEST_TIMEOUT_S)
            ) as response:
                content = await response.read()
        except (aiohttp.ClientError, TimeoutError) as error:
            raise UnreachableError(f"{self._url} is unreachable: {str(error) or type(error).__name__}") from None
        if response.status != 200:
            raise UnreachableError(f"{self._url}/kevlar/status: status {response.status}")
        try:
            status = self._decoder.decode(content)
        except msgspec.MsgspecError as error:
            raise UnreachableError(f"{self._url}/kevlar/status is not an SGLang-Kevlar status: {error}") from None
        if not self.reachable and self.status.groups:
            self._record("reachable")
        if status.uptime_s < self.status.uptime_s:
            self.new_frontends += 1
            self._record("new frontend")
        self._compare(self.status, status)
        self.status, self.reachable = status, True
        if not status.all_ready():
            self.all_ready_since = None
        elif self.all_ready_since is None:
            self.all_ready_since = time.monotonic()

    def _compare(self, before: Status, now: Status) -> None:
        known = {group.id: group for group in before.groups}
        if not known:
            self._earlier = {(failover.at, failover.group) for failover in now.failovers}
        for group in now.groups:
            old = known.get(group.id)
            if old is None or (old.state, old.epoch) != (group.state, group.epoch):
                self._record("group", group=group.id, state=group.state, epoch=group.epoch, cause=group.cause)
                self._time_recovery(group, old)
            if group.shadow is not None:
                self._count(group, group.shadow)
        for failover in now.failovers:
            key = (failover.at, failover.group)
            if key not in self._earlier:
                if key not in self.failovers:
                    self._record("failover", group=failover.group, cause=failover.cause, detect_ms=failover.detect_ms)
                self.failovers[key] = failover

    def _time_recovery(self, group: Group, old: Group | None) -> None:
        if group.serves and group.id in self._lost_at:
            self.recovery_times.append(time.monotonic() - self._lost_at.pop(group.id))
        elif old is not None and old.serves and not group.serves:
            self._lost_at.setdefault(group.id, time.monotonic())

    def _count(self, group: Group, shadow: _Shadow) -> None:
        key = (group.id, group.epoch)
        counts = (shadow.resyncs, shadow.store.rejected_frames, shadow.store.wrong_blocks)
        resyncs, rejected, wrong = (
            max(0, new - old) for new, old in zip(counts, self._counters.get(key, (0, 0, 0)), strict=True)
        )
        first = not self.status.groups
        self._counters = {known: value for known, value in self._counters.items() if known[0] != group.id}
        self._counters[key] = counts
        if first or not (resyncs or rejected or wrong):
            return
        self.resyncs += resyncs
        self.rejected_frames += rejected
        self.wrong_blocks += wrong
        self._record("shadow", group=group.id, resyncs=resyncs, rejected_frames=rejected, wrong_blocks=wrong)
