"""The log of runtime updates (weights, adapters, settings), so that a restarted group gets them too.

A new group starts with the weights named on the command line, or with those of the last update from disk
(`weights.rank.preload`). Before it serves, `weights.control_replay` replays this log to it. That covers weights from
disk, adapters, the weight version, settings of ``/set_internal_state``, a pause, and released memory.

Updates from tensors, a distributed group or IPC reach only the running processes and cannot be replayed. After such an
update, a new group copies the weights from a peer (`weights.peer_copy`). Until the copy succeeds, the new group does
not serve, and /kevlar/status says why. So groups never serve different weights unnoticed.

An update is done only when a group has confirmed it. Until then, the file for the next frontend does not call it done.
"""

from __future__ import annotations

import contextlib
import logging
import os
import pickle
import uuid
from collections import deque
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from fastapi import HTTPException
from sglang.srt.constants import GPU_MEMORY_ALL_TYPES
from sglang.srt.managers.io_struct import (
    AddExternalCorpusReqInput,
    BeginWeightUpdateReqInput,
    ContinueGenerationReqInput,
    EndWeightUpdateReqInput,
    LoadLoRAAdapterFromTensorsReqInput,
    LoadLoRAAdapterReqInput,
    PauseGenerationReqInput,
    ReleaseMemoryOccupationReqInput,
    RemoveExternalCorpusReqInput,
    ResumeMemoryOccupationReqInput,
    SetInternalStateReq,
    UnloadLoRAAdapterReqInput,
    UpdateWeightFromDiskReqInput,
    UpdateWeightVersionReqInput,
)

from sglang_kevlar.config.files import write_atomically
from sglang_kevlar.config.load_records import LoadRecords
from sglang_kevlar.config.weight_files import WeightFiles
from sglang_kevlar.core.group_source import Channel
from sglang_kevlar.core.weight_labels import DEFAULT_LABEL, unconfirmed_label
from sglang_kevlar.core.weights_identity import WeightsIdentity
from sglang_kevlar.core.weights_name import AT_START, CHANGING, WeightsName
from sglang_kevlar.upstream.adapter import messages_api
from sglang_kevlar.weights.adapter_replay import ADAPTER_LOADS, undoing
from sglang_kevlar.weights.messages import LIVE_UPDATES, TENSOR_UPDATES, last_update_of
from sglang_kevlar.worker.messages import WEIGHT_UPDATES

logger = logging.getLogger(__name__)

#: How many updates can be rolled back at most. Fewer than this are ever in progress at once.
_MAX_RECENT_UPDATES = 64


#: Limit on the total tokens of the recorded corpora. A starting group loads them before it serves.
MAX_CORPUS_TOKENS = 1 << 20


class AddedCorpora:
    """The corpora for NGRAM speculative decoding that were added at run time, by corpus id.

    A group without them gives the same responses, only more slowly. So no failure here keeps a group out of service.
    """

    def __init__(self, file: str | None, on_change: Callable[[], None] = lambda: None) -> None:
        """``file``: as for `UpdateLog`. ``on_change`` is called before the file is written, and may raise OSError."""
        self._file = file
        self._on_change = on_change
        self._corpora: dict[str, AddExternalCorpusReqInput] = {}
        #: the last recorded request, and the corpus that had its id before
        self._last: tuple[Any, AddExternalCorpusReqInput | None] = (None, None)
        if file is not None:
            with contextlib.suppress(FileNotFoundError), open(file, "rb") as saved:
                self._corpora = pickle.load(saved)

    def record(self, request: Any) -> None:
        """Record a request that is being sent to the groups, possibly not for the first time."""
        if isinstance(request, RemoveExternalCorpusReqInput):
            self._put(request.corpus_id, None)
        elif isinstance(request, AddExternalCorpusReqInput) and request is not self._last[0]:
            name = request.corpus_id or ""
            self._last = request, self._corpora.get(name)
            others = (_tokens(corpus) for known, corpus in self._corpora.items() if known != name)
            fits = _tokens(request) + sum(others) <= MAX_CORPUS_TOKENS
            if not fits:
                logger.warning(
                    "restarted groups will lack the corpus %s: the update log holds at most %d tokens",
                    name,
                    MAX_CORPUS_TOKENS,
                )
            self._put(name, request if fits else None)

    def retract(self, request: Any) -> None:
        """Roll back ``request``, because no group has applied it."""
        if isinstance(request, AddExternalCorpusReqInput) and request is self._last[0]:
            self._put(request.corpus_id or "", self._last[1])
            self._last = None, None  # it may be sent again

    def next_missing(self, given: Collection[Any]) -> AddExternalCorpusReqInput | None:
        """The next corpus for a group that has received those in ``given``, or None if it has all."""
        return next((one for one in self._corpora.values() if all(one is not other for other in given)), None)

    def _put(self, name: str, corpus: AddExternalCorpusReqInput | None) -> None:
        if corpus is self._corpora.get(name):
            return
        if corpus is None:
            del self._corpora[name]
        else:
            self._corpora[name] = corpus
        if self._file is not None:
            try:
                self._on_change()
                write_atomically(self._file, pickle.dumps(self._corpora))
            except OSError as error:
                logger.error("cannot save the corpora for the next frontend: %s", error)


def _tokens(corpus: AddExternalCorpusReqInput) -> int:
    return sum(map(len, corpus.token_chunks or ()))


#: the rid of a `BeginWeightUpdateReqInput` that the frontend sends on behalf of a trainer that does not send one
FOR_TRAINER = "for the trainer"


class OpenUpdateLost:
    """Recorded when the last group with an open update (`begin_weight_update`) is lost. Rolls that update back."""


class RollbackReported:
    """Recorded when the trainer's call to end an update that was rolled back has been refused."""


#: Updates that a group may fail and then serve on. If the frontend crashes before a group has confirmed one, it counts
#: as not made. An update of running processes cannot be undone, so it counts, under an `unconfirmed_label`.
REVERSIBLE_UPDATES = (UpdateWeightFromDiskReqInput, *ADAPTER_LOADS, SetInternalStateReq)


def changes_weights(request: Any) -> bool:
    return isinstance(request, WEIGHT_UPDATES)


@dataclass(eq=False)
class LoadedFiles:
    """What the files of some weights held when they were first loaded. Trainers overwrite and delete them later."""

    #: empty for the weights of the command line
    path: str = ""
    #: whether they existed on this host
    were_here: bool = False
    #: of the tokenizer and the configuration (`upstream.model_files.files_digest`); empty if unknown
    digest: str = ""
    #: as the first group has reported it; empty until then
    fingerprint: str = ""


def _are_here(request: UpdateWeightFromDiskReqInput) -> bool:
    files = WeightFiles(request.model_path, request.load_format or "auto")
    return os.path.exists(request.model_path) and files.are_complete()


@dataclass(frozen=True)
class _Changes:
    """The combined effect of all updates up to one moment."""

    weights: UpdateWeightFromDiskReqInput | None = None
    #: those that were loaded last; updates in memory come on top of them
    files: LoadedFiles = field(default_factory=LoadedFiles)
    version: UpdateWeightVersionReqInput | None = None
    adapters: dict[str, tuple[Any, ...]] = field(default_factory=dict)
    #: contains every setting that was changed
    settings: SetInternalStateReq | None = None
    pause: PauseGenerationReqInput | None = None
    #: contains the tags of all memory that is currently released
    released: ReleaseMemoryOccupationReqInput | None = None
    content: WeightsName = AT_START
    #: why the weights cannot be replayed to a new group, or None if they can
    not_replayable: str | None = None
    #: the state before the open update (`begin_weight_update`), or None if no update is open
    before: _Changes | None = None
    #: whether a frontend has begun the open update on behalf of a trainer, and so must end it
    for_trainer: bool = False
    #: whether an update that a trainer began was rolled back, and the trainer may still send the rest of it
    is_rolled_back: bool = False


@dataclass(eq=False)
class _Update:
    """A request that can still be rolled back."""

    request: Any
    #: the name of the weights that result from it
    content: WeightsName
    #: None if it keeps `_Changes.files`
    files: LoadedFiles | None = None
    #: whether a group has applied it
    is_confirmed: bool = True
    #: until then, the epoch of each group that it was sent to, by the group's name
    recipients: dict[str, int] = field(default_factory=dict)


@dataclass
class _Saved:
    """What the next frontend needs to know."""

    changes: _Changes
    #: the epoch of each local group that has all of `changes`
    having: dict[int, int]
    #: by name, the epoch of each group whose weights are unknown
    doubtful: dict[str, int]
    #: by name, the requests that give a group `changes`, whether or not it has applied an unconfirmed update
    repairs: dict[str, list[Any]]
    weights_ids: dict[int, tuple[int, str]]
    is_paused_by_abort: bool = False


def _after_update_from_disk(now: _Changes, request: UpdateWeightFromDiskReqInput, content: WeightsName) -> _Changes:
    version = now.version if request.weight_version is None else None
    loaded = replace(now, weights=request, version=version, content=content, not_replayable=None, before=None)
    loaded = replace(loaded, is_rolled_back=False)
    if now.before is None:
        return loaded
    # An update is open, so a starting group must still wait for its end.
    return replace(loaded, not_replayable=now.not_replayable, before=loaded)


def _after_live_update(now: _Changes, request: Any, content: WeightsName) -> _Changes:
    why = (
        f"model weights were changed by {type(request).__name__.removesuffix('ReqInput')}, which only the "
        f"running groups received; update from disk, or restart the server, to bring it back"
    )
    version = now.version
    named = messages_api.weight_version(request)
    if named is None and version is None and now.weights is not None:
        named = now.weights.weight_version  # replayed separately, because `weights` no longer is
    if named is not None:
        version = UpdateWeightVersionReqInput(new_version=named)
    before = None if isinstance(request, EndWeightUpdateReqInput) else now.before
    for_trainer = now.for_trainer
    if before is None and isinstance(request, BeginWeightUpdateReqInput):
        now = replace(now, is_rolled_back=False)
        before, for_trainer = now, request.rid == FOR_TRAINER
    return replace(now, version=version, content=content, not_replayable=why, before=before, for_trainer=for_trainer)


def _without_open_update(now: _Changes) -> _Changes:
    if (before := now.before) is None:
        return now
    return replace(
        now,
        weights=before.weights,
        files=before.files,
        version=before.version,
        content=before.content,
        not_replayable=before.not_replayable,
        before=None,
        # Otherwise the update was a single call, which has failed.
        is_rolled_back=not now.for_trainer,
    )


def _without_files(now: _Changes, problem: str) -> _Changes:
    weights, version = now.weights, now.version
    assert weights is not None
    why = f"{weights.model_path}, from which the weights came, {problem}; update from disk, or restart the server"
    if version is None and weights.weight_version is not None:
        version = UpdateWeightVersionReqInput(new_version=weights.weight_version)
    return replace(now, version=version, not_replayable=why)


def _version_of(changes: _Changes) -> str | None:
    version, weights = changes.version, changes.weights
    return version.new_version if version is not None else weights and weights.weight_version


class UpdateLog:
    """The updates since the launch, compacted to those that still matter, such as the last weights."""

    def __init__(
        self,
        start_adapters: frozenset[str],
        file: str | None = None,
        loads: LoadRecords | None = None,
        start_label: str = DEFAULT_LABEL,
    ) -> None:
        """``start_adapters`` are the names from --lora-paths, which every new group has.

        ``file`` persists the log for the next frontend, in case this one crashes. It is a pickle in the private run
        directory. Without a file, the log is lost when this process exits. ``loads`` tells this host's starting ranks
        which weights they will get. ``start_label`` is the value of --weight-version.
        """
        self.corpora = AddedCorpora(None if file is None else f"{file}.corpora", self._mark_changes)
        self._start_adapters = start_adapters
        self._start_label = start_label
        self._file = file
        self._loads = loads
        self._changes = _Changes()
        #: The groups that this frontend is connected to. Each lifecycle records whether its group has all updates.
        self.channels: Mapping[int, Channel] = {}
        #: for the other groups, as read from the file: the epoch of each group that has all updates
        self._had: dict[int, int] = {}
        #: by group: the last epoch whose weights an update has replaced, and the id that they had afterwards
        self._weights_ids: dict[int, tuple[int, str]] = {}
        #: see `_Saved`
        self._doubtful: dict[str, int] = {}
        self._repairs: dict[str, list[Any]] = {}
        #: see `note_abort_pause`
        self._is_paused_by_abort = False
        #: `_changes` equals `_settled` with the updates in `_recent` applied, so a recent one can be rolled back.
        self._settled = self._changes
        self._recent: deque[_Update] = deque()
        #: see `expect`
        self._digests: deque[tuple[Any, str]] = deque(maxlen=_MAX_RECENT_UPDATES)
        #: inode and modification time of the file when it was last read
        self._file_stamp: tuple[int, int] | None = None
        #: whether a previous frontend, or another of this launch, has left a log
        self.inherited = self.reload_from_disk()
        #: the state before the current rolling update; None outside a rolling update
        self._old: _Changes | None = None

    def reload_from_disk(self) -> bool:
        """Reload the file if it has changed since the last read. Returns whether the file exists.

        With several frontends, the first one writes the file and the others read it.
        """
        if self._file is None:
            return False
        try:
            with open(self._file, "rb") as file:
                status = os.fstat(file.fileno())
                if (read := (status.st_ino, status.st_mtime_ns)) != self._file_stamp:
                    saved: _Saved = pickle.load(file)
                    self._changes = self._settled = saved.changes
                    self._had = saved.having
                    self._doubtful = saved.doubtful
                    self._repairs = saved.repairs
                    self._weights_ids = saved.weights_ids
                    self._is_paused_by_abort = saved.is_paused_by_abort
                    self._file_stamp = read
                    self._recent.clear()
        except FileNotFoundError:
            return False
        return True

    @property
    def is_empty(self) -> bool:
        """Whether the groups are still as the command line configured them."""
        return self._changes.content == AT_START and not self.replay()

    @property
    def has_changed_model(self) -> bool:
        """Whether the weights, their version or a setting differ from the command line. Adapters do not count."""
        now = self._changes
        return now.content != AT_START or any(each is not None for each in (now.weights, now.version, now.settings))

    @property
    def not_replayable(self) -> str | None:
        """Why the weights cannot be replayed, so that a new group must copy them from a peer. None if they can."""
        return self._changes.not_replayable

    def is_change(self, request: Any) -> bool:
        """Whether ``request`` makes the groups that apply it differ from those that do not."""
        return self._after(self._changes, _Update(request, CHANGING)) is not self._changes

    def has_all(self, group: int, epoch: int) -> bool:
        """Whether this epoch of a group has all updates by the file's word, apart from the `pause_state`."""
        return self._had.get(group) == epoch

    def set_weights_id(self, channel: Channel, weights_id: str) -> None:
        """A group has loaded or copied other weights than those that it reports from its start."""
        channel.lifecycle.identify(fingerprint=weights_id)
        self._weights_ids[channel.group] = channel.epoch, weights_id
        self.save_groups()

    def restore_weights_id(self, channel: Channel) -> None:
        """Give a group of this host the id that another frontend has set for it, if any."""
        epoch, weights_id = self._weights_ids.get(channel.group, (None, ""))
        if epoch == channel.epoch and not channel.remote:
            channel.lifecycle.identify(fingerprint=weights_id)

    def inherit_weights_id(self, channel: Channel) -> None:
        """A warm standby has taken over the updated weights of the group's previous epoch."""
        _, weights_id = self._weights_ids.get(channel.group, (None, channel.lifecycle.identity.fingerprint))
        self.set_weights_id(channel, weights_id)

    def save_groups(self) -> None:
        """Persist which groups have all updates. Call this whenever that set changes.

        Only the next frontend needs the information, so a write error is only logged.
        """
        try:
            self._save()
        except OSError as error:
            logger.error("cannot save the groups' update state for the next frontend: %s", error)

    def _save(self) -> None:
        if self._file is None:
            return
        known = {group: channel.lifecycle for group, channel in self.channels.items() if not channel.remote}
        having = {group: epoch for group, epoch in self._had.items() if group not in known}
        having |= {
            group: lifecycle.epoch
            for group, lifecycle in known.items()
            if lifecycle.has_all_updates and not lifecycle.is_over
        }
        self._mark_changes()
        saved = _Saved(self._changes, having, dict(self._doubtful), dict(self._repairs), self._weights_ids)
        saved.is_paused_by_abort = self._is_paused_by_abort
        if not all(update.is_confirmed for update in self._recent):
            self._leave_out_unconfirmed(saved)
        write_atomically(self._file, pickle.dumps(saved))
        if self._loads is not None:
            # Until a rolling update has ended, a starting group may have to serve the old weights.
            self._loads.set_last_update(last_update_of((self._old or self._changes).weights))

    def _leave_out_unconfirmed(self, saved: _Saved) -> None:
        """The next frontend will not hear whether these updates have succeeded."""
        saved.changes = self._settled
        for update in self._recent:
            request, repair = update.request, None
            if update.is_confirmed or not isinstance(request, REVERSIBLE_UPDATES):
                saved.changes = self._after(saved.changes, update)
            if update.is_confirmed:
                continue
            if isinstance(request, UpdateWeightFromDiskReqInput):
                saved.doubtful |= update.recipients
            elif isinstance(request, ADAPTER_LOADS):
                repair = undoing(request)
            elif (label := messages_api.weight_version(request)) is not None:
                repair = UpdateWeightVersionReqInput(new_version=unconfirmed_label(label))
                saved.changes = replace(saved.changes, version=repair)
            if repair is not None:
                saved.repairs |= {name: [*saved.repairs.get(name, ()), repair] for name in update.recipients}

    def _mark_changes(self) -> None:
        """For the launcher, which cannot read the log (`Paths.has_changes`). Raises OSError."""
        marker = Path(f"{self._file}.any")
        if self.is_empty and self.corpora.next_missing(()) is None:
            marker.unlink(missing_ok=True)
        else:
            marker.touch()

    def expect(self, request: UpdateWeightFromDiskReqInput, digest: str) -> None:
        """Note the `LoadedFiles.digest` of an update that may be recorded soon."""
        self._digests.append((request, digest))

    def _files_after(self, request: Any) -> LoadedFiles | None:
        if isinstance(request, UpdateWeightFromDiskReqInput):
            digest = next((digest for expected, digest in self._digests if expected is request), "")
            return LoadedFiles(request.model_path, _are_here(request), digest)
        if isinstance(request, TENSOR_UPDATES):
            serving = [channel.lifecycle for channel in self.channels.values() if channel.lifecycle.is_up_to_date]
            if serving and all(lifecycle.has_replaced_weights for lifecycle in serving):
                # The trainer's weights are what its update makes of these.
                return LoadedFiles(fingerprint=serving[0].identity.fingerprint)
        return None

    def record(self, request: Any, recipients: Collection[Channel] | None = None) -> None:
        """Record a request, unless it changes nothing or is already recorded.

        ``recipients``: the groups to which the request is about to be sent. It is unconfirmed until `confirm`. None
        for a change that needs no group's confirmation.

        Raises HTTPException 507 when the disk is full, except for a pause or its end. The request must then not be sent
        to any group.
        """
        if self.is_recent(request):
            return
        if isinstance(request, ContinueGenerationReqInput):
            self._is_paused_by_abort = False
        content = WeightsName(uuid.uuid4().hex)
        update = _Update(request, content, self._files_after(request), is_confirmed=recipients is None)
        update.recipients = {channel.place.name: channel.epoch for channel in recipients or ()}
        changes = self._after(self._changes, update)
        if changes is self._changes:
            return
        if isinstance(request, UpdateWeightFromDiskReqInput):
            request.rid = content
        before = self._changes, self._settled, self._recent.copy(), self._had
        self._recent.append(update)
        if len(self._recent) > _MAX_RECENT_UPDATES:
            self._settled = self._after(self._settled, self._recent.popleft())
        self._changes = changes
        is_pause_state = isinstance(request, PauseGenerationReqInput | ContinueGenerationReqInput)
        if not is_pause_state and (update.is_confirmed or not isinstance(request, REVERSIBLE_UPDATES)):
            self._had = {}  # groups that are not connected miss this update
        try:
            self._save()
        except OSError as error:
            if is_pause_state:
                # Trainers pause at every step. Refusing the call would leave requests waiting forever.
                logger.error("cannot save the pause state for the next frontend: %s", error)
                return
            self._changes, self._settled, self._recent, self._had = before
            why = f"{type(request).__name__}: cannot save the update for the next frontend: {error}"
            raise HTTPException(507, why) from error

    def note_abort_pause(self) -> None:
        """A pause with the mode ``abort`` reaches no group: only the frontend holds new requests back.

        The next frontend must do that too, or they would run between two buckets of an update.
        """
        self._is_paused_by_abort = True
        self.save_groups()

    def is_recent(self, request: Any) -> bool:
        """Whether ``request`` is an update that can still be rolled back."""
        return any(update.request is request for update in self._recent)

    def _unconfirmed(self, request: Any) -> _Update | None:
        return next((update for update in self._recent if update.request is request and not update.is_confirmed), None)

    def sent_to(self, request: Any, channel: Channel) -> None:
        """Record that ``request`` is about to be replayed to a group. Raises OSError."""
        if (update := self._unconfirmed(request)) is not None:
            update.recipients[channel.place.name] = channel.epoch
            self._save()

    def confirm(self, request: Any) -> None:
        """Record that a group has applied ``request``. The caller knows which groups have all updates now, and must
        call `save_groups`."""
        if (update := self._unconfirmed(request)) is None:
            return
        update.is_confirmed = True
        if isinstance(request, REVERSIBLE_UPDATES):
            self._had = {}
            for channel in self.channels.values():
                channel.lifecycle.has_all_updates = False

    def is_doubtful(self, channel: Channel) -> bool:
        """Whether a group may have a part of an update, or all of one that no frontend has heard the result of."""
        epoch = self._doubtful.get(channel.place.name)
        # Each frontend numbers the epochs of remote groups itself.
        return epoch is not None and (channel.remote or epoch == channel.epoch)

    def forget_doubt(self, channel: Channel) -> None:
        """Call this when a doubtful group is restarted."""
        if channel.remote:
            del self._doubtful[channel.place.name]

    def take_repairs(self, channel: Channel) -> list[Any]:
        """The `_Saved.repairs` of a group that has just connected."""
        return self._repairs.pop(channel.place.name, [])

    def roll_back_open_update(self) -> None:
        """Call this when no serving group has the open update. One that has yet to connect must not serve it."""
        self._doubtful |= {str(group): epoch for group, epoch in self._had.items()}
        self.record(OpenUpdateLost())

    def settle(self, in_progress: Collection[Any]) -> None:
        """Drop the requests that can no longer fail, because one of them may hold all weights of a model.

        ``in_progress``: the requests that still await replies from groups.
        """
        while self._recent and all(self._recent[0].request is not request for request in in_progress):
            self._settled = self._after(self._settled, self._recent.popleft())

    def check_weight_files(self) -> None:
        """Check that the weight files still exist, before a starting group gets them. Trainers delete old checkpoints.

        If the files are gone, the group copies the weights from a peer, as after any update that cannot be replayed.
        """
        now = self._changes
        if now.weights is None or now.not_replayable is not None:
            return
        if now.files.were_here and not _are_here(now.weights):
            self.give_up_files(now.content, "is gone")

    def give_up_files(self, name: WeightsName, problem: str) -> str:
        """Stop replaying the update from disk that made the weights ``name``, unless it may still be rolled back.

        ``problem``: with the files, as a predicate. Returns why a group must not serve what it finds in them.
        """
        weights = self._changes.weights
        is_settled = self._old is None and not self.is_recent(weights)
        if weights is None or name != self._changes.content or not is_settled:
            return f"the checkpoint from which its weights came {problem}"
        # Later updates, such as a pause, may still be rolled back.
        self._changes = _without_files(self._changes, problem)
        self._settled = _without_files(self._settled, problem)
        self.save_groups()
        return str(self._changes.not_replayable)

    def _state_named(self, name: WeightsName) -> _Changes | None:
        return next((state for state in (self._changes, self._old) if state and state.content == name), None)

    def named_weights(self, found: WeightsIdentity) -> WeightsIdentity | None:
        """See `core.weight_labels.NamedWeights`. The next `save_groups` persists a first fingerprint."""
        if (state := self._state_named(found.name)) is None:
            return None
        state.files.fingerprint = state.files.fingerprint or found.fingerprint
        return WeightsIdentity(found.name, self._label_of(state), state.files.fingerprint)

    def files_of(self, name: WeightsName) -> LoadedFiles | None:
        """Those of the update from disk that the weights ``name`` came from, if there is one."""
        state = self._state_named(name)
        return state.files if state is not None and state.files.path else None

    def _label_of(self, state: _Changes) -> str:
        version = _version_of(state)
        return self._start_label if version is None else version

    def begin_rolling(self, request: UpdateWeightFromDiskReqInput) -> None:
        """Begin a rolling update. No other update may be recorded until `end_rolling`.

        If this frontend crashes before any group has applied the update, the next frontend does not know about it. If
        it crashes later, the next frontend gives the new weights to all groups, since it has no requests on the old
        ones.
        """
        assert self._old is None
        self._old = self._changes
        try:
            self.record(request, recipients=())
        except HTTPException:
            self._old = None
            raise

    def end_rolling(self) -> None:
        self._old = None
        self.save_groups()

    def retract(self, request: Any) -> None:
        """Roll back ``request``, because no group has applied it. Other updates stay, including later ones."""
        remaining = deque(update for update in self._recent if update.request is not request)
        if len(remaining) == len(self._recent):
            return
        self._recent = remaining
        self._changes = self._settled
        for update in remaining:
            self._changes = self._after(self._changes, update)
        self.save_groups()

    def _after(self, now: _Changes, update: _Update) -> _Changes:
        """The state after ``update``. Returns the object ``now`` itself if the update changes nothing."""
        request, content = update.request, update.content
        if update.files is not None:
            now = replace(now, files=update.files)
        if isinstance(request, UpdateWeightFromDiskReqInput):
            return _after_update_from_disk(now, request, content)
        if isinstance(request, OpenUpdateLost):
            return _without_open_update(now)
        if isinstance(request, RollbackReported):
            return replace(now, is_rolled_back=False)
        if isinstance(request, LIVE_UPDATES):
            return _after_live_update(now, request, content)
        if isinstance(request, UpdateWeightVersionReqInput):
            return replace(now, version=request)
        if isinstance(request, LoadLoRAAdapterReqInput | LoadLoRAAdapterFromTensorsReqInput):
            name = request.lora_name
            return replace(now, adapters={**now.adapters, name: (*now.adapters.get(name, ()), request)})
        if isinstance(request, UnloadLoRAAdapterReqInput):
            return self._after_unload(now, request)
        if isinstance(request, SetInternalStateReq):
            earlier = {} if now.settings is None else now.settings.server_args
            return replace(now, settings=SetInternalStateReq(server_args={**earlier, **request.server_args}))
        if isinstance(request, PauseGenerationReqInput):
            return replace(now, pause=request if request.mode != "abort" else None)
        if isinstance(request, ContinueGenerationReqInput):
            return replace(now, pause=None)
        if isinstance(request, ReleaseMemoryOccupationReqInput | ResumeMemoryOccupationReqInput):
            return self._after_memory(now, request)
        return now

    def _after_unload(self, now: _Changes, request: UnloadLoRAAdapterReqInput) -> _Changes:
        adapters = {name: changes for name, changes in now.adapters.items() if name != request.lora_name}
        if request.lora_name in self._start_adapters:
            # Only the first unload has the id of the adapter that a new group starts with.
            earlier = now.adapters.get(request.lora_name, ())
            unloads = (change for change in earlier if isinstance(change, UnloadLoRAAdapterReqInput))
            adapters[request.lora_name] = (next(unloads, request),)
        return replace(now, adapters=adapters)

    @staticmethod
    def _after_memory(
        now: _Changes, request: ReleaseMemoryOccupationReqInput | ResumeMemoryOccupationReqInput
    ) -> _Changes:
        before = set() if now.released is None else set(now.released.tags)
        named = set(request.tags or GPU_MEMORY_ALL_TYPES)
        tags = before | named if isinstance(request, ReleaseMemoryOccupationReqInput) else before - named
        if tags == before:
            return now
        return replace(now, released=ReleaseMemoryOccupationReqInput(tags=sorted(tags)) if tags else None)

    @property
    def content(self) -> WeightsName:
        return self._changes.content

    @property
    def weights(self) -> UpdateWeightFromDiskReqInput | None:
        return self._changes.weights

    @property
    def weight_version(self) -> str | None:
        """The weight version, or None if it was never changed."""
        return _version_of(self._changes)

    @property
    def label(self) -> str:
        """The weight version, including that of the command line."""
        return self._label_of(self._changes)

    @property
    def fingerprint(self) -> str:
        """Of the files from which the weights came; empty if it is unknown."""
        return self._changes.files.fingerprint

    @property
    def are_weights_from_files(self) -> bool:
        """Whether no update in memory has come on top of the files, or is open."""
        return self._changes.not_replayable is None

    @property
    def is_rolled_back(self) -> bool:
        """Whether the update that a trainer is sending was rolled back, so that the rest of it must be refused."""
        return self._changes.is_rolled_back

    @property
    def paused(self) -> bool:
        return self._changes.pause is not None

    @property
    def pause_state(self) -> PauseGenerationReqInput | ContinueGenerationReqInput:
        """The message that pauses a group, or lets it continue, as the others are."""
        return self._changes.pause or ContinueGenerationReqInput(torch_empty_cache=False)

    @property
    def holds_new_requests(self) -> bool:
        """Whether generation is paused in any mode. With ``abort``, the groups are not `paused`."""
        return self.paused or self._is_paused_by_abort

    @property
    def is_paused_in_place(self) -> bool:
        return self._changes.pause is not None and self._changes.pause.mode == "in_place"

    @property
    def update_open(self) -> bool:
        """Whether an update was begun (`begin_weight_update`) and not ended."""
        return self._changes.before is not None

    @property
    def trainer_ends_update(self) -> bool:
        """Whether the open update was begun by a trainer, which will also end it."""
        return self.update_open and not self._changes.for_trainer

    @property
    def released(self) -> frozenset[str]:
        """The tags of the memory that is released."""
        return frozenset(() if self._changes.released is None else self._changes.released.tags)

    @property
    def adapters(self) -> list[Any]:
        """The requests that load and unload adapters, in order."""
        return [change for changes in self._changes.adapters.values() for change in changes]

    def replay(self, old: bool = False) -> list[Any]:
        """The requests that bring a new group up to date, in order.

        They omit the weights when `not_replayable` is set: the group must copy those from a peer first. With ``old``,
        they lead to the state before the current rolling update.
        """
        assert not old or self._old is not None
        now = self._old if old and self._old is not None else self._changes
        weights = now.weights if now.not_replayable is None else None
        changes = (weights, now.version, *self.adapters, now.settings, now.pause, now.released)
        return [change for change in changes if change is not None]
