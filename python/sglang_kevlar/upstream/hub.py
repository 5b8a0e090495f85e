"""Pins each name on the Hugging Face Hub to one commit, for all processes of a launch.

SGLang, Transformers and remote code look names up in dozens of places, and many of those ignore ``--revision``. So the
Hub client's own functions are wrapped. The first lookup of a name records its commit in the run directory, and every
later one gets that commit. SGLang's arguments keep the name, so clients see no difference.

A commit never changes, so the Hub's replies about it are recorded too. A restart repeats the lookups of the first
start, and therefore needs the Hub only for files that have left the cache. Of those, all but the weights have a copy in
the run directory.

The client treats a commit differently from a branch: it neither moves the cache's reference, nor serves the cached
files when the Hub refuses to list them. The wrappers do both in its place.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import inspect
import logging
import os
import re
import sys
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote, unquote

import msgspec

from sglang_kevlar.upstream import contract, model_files
from sglang_kevlar.upstream.hub_cache import COMMIT, CachedModel, write
from sglang_kevlar.upstream.wrapping import replace_everywhere

logger = logging.getLogger(__name__)

_NAME = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*")
#: A start needs a few dozen replies. Beyond this number, the Hub is asked each time.
MAX_RECORDED_REPLIES = 10_000
#: headers that describe one transfer, and not the reply
_TRANSFER_HEADERS = ("content-encoding", "transfer-encoding", "set-cookie")
_API_METHODS = ("file_exists", "list_repo_tree", "model_info", "resolve_revision")
#: how the patterns end with which SGLang downloads weights
_WEIGHT_PATTERNS = (".safetensors", ".bin", ".pt", ".gguf")

#: the launch's folder for commits, marks, replies and copies; None in a process that pins nothing
_folder: Path | None = None
#: the references that the Hub has not resolved, for which this process does not wait again
_unresolved: set[str] = set()
#: the name and the commit that the current admin call has brought
_of_call: ContextVar[tuple[str, str] | None] = ContextVar("commit of the call", default=None)


# --- commits


def is_name(path: str | None) -> bool:
    """Whether SGLang would look for ``path`` on the Hub."""
    uses_modelscope = os.environ.get("SGLANG_USE_MODELSCOPE", "").lower() in ("1", "true")
    if path is None or uses_modelscope or not _NAME.fullmatch(path):
        return False
    return not os.path.exists(path) and not model_files.has_copy(path)  # a deleted folder is no name either


def commits() -> dict[str, str]:
    """The commits that the launch uses so far, by ``NAME@REVISION``.

    SGLang also asks about revisions of which it reads no file. Those are pinned too, but not listed.
    """
    pinned = _pinned_commits().items()
    return {reference: commit for reference, commit in pinned if _mark_of_use(reference, commit).exists()}


def adopt(others: Mapping[str, str]) -> None:
    """Use the `commits` of another launch. Call this only before the launch has started a rank or a frontend."""
    for reference, commit in others.items():
        name, has_revision, _ = reference.partition("@")
        if _folder is None or not (has_revision and is_name(name) and COMMIT.fullmatch(commit)):
            continue
        if not _is_available(CachedModel(name), commit):
            why = "HF_HUB_OFFLINE is set" if _is_offline() else "the cache is read-only"
            logger.warning("Cannot use the server's commit %s of %s: %s.", commit, name, why)
            continue
        _link(reference).unlink(missing_ok=True)
        _link(reference).symlink_to(commit)
        _mark_of_use(reference, commit).touch()


def pin(name: str, revision: str | None = None) -> None:
    """Resolve a name of the command line, and list it among the `commits`."""
    if _folder is not None and is_name(name) and (commit := _launch_commit(name, revision)) is not None:
        _mark_of_use(name, commit).touch()


def _launch_commit(name: str, revision: str | None) -> str | None:
    """None if neither the Hub nor its cache knows a commit."""
    reference = _reference(name, revision)
    if not _link(reference).is_symlink():
        commit = None if reference in _unresolved else _commit_on_hub(name, revision)
        is_from_cache = commit is None
        commit = _usable_commit(name, revision, commit)
        if commit is None:
            _unresolved.add(reference)
            return None
        if is_from_cache:
            _mark("unanswered", reference).touch()
        with contextlib.suppress(FileExistsError):  # another process was first
            _link(reference).symlink_to(commit)
    return os.readlink(_link(reference))


def _commit_in(cache: str | None, name: str, revision: str | None) -> str | None:
    """The commit for a lookup in this cache, or None if it is unknown or names are not pinned."""
    # A revision that the Hub client has resolved looks like the name of a branch, and carries its commit.
    resolved = revision.resolved if revision is not None and hasattr(revision, "resolved") else revision
    if resolved is not None and COMMIT.fullmatch(resolved):
        return str(resolved)
    if _folder is None:
        return None
    commit = _commit_of_call(name) or _launch_commit(name, revision)
    if not cache or commit is None:
        return commit
    # SGLang serves the commit of --download-dir, if that folder cannot get the launch's.
    cached = CachedModel(name, cache)
    is_hub_down = not _commit_of_call(name) and _mark("unanswered", _reference(name, revision)).exists()
    is_available = cached.snapshot(commit).exists() if is_hub_down else _is_available(cached, commit)
    return commit if is_available else cached.commit(revision) or commit


def _is_available(cached: CachedModel, commit: str) -> bool:
    """Whether the commit is in the cache, or may be downloaded."""
    return cached.snapshot(commit).exists() or (not _is_offline() and cached.is_writable)


def _is_offline() -> bool:
    from huggingface_hub import constants

    return bool(constants.HF_HUB_OFFLINE)


def cannot_download(error: BaseException) -> bool:
    """Whether a download that has failed with ``error`` would fail at any later time too."""
    from huggingface_hub.errors import RevisionNotFoundError

    return _is_offline() or any(isinstance(each, RevisionNotFoundError) for each in (error, error.__cause__))


@contextlib.contextmanager
def pinned_for_call(name: str, commit: str | None) -> Iterator[None]:
    """Within the block, ``name`` means this commit instead of the launch's."""
    token = _of_call.set((name, commit) if commit and COMMIT.fullmatch(commit) else None)
    try:
        yield
    finally:
        _of_call.reset(token)


def _commit_of_call(name: str) -> str | None:
    name_of_call, commit = _of_call.get() or (None, None)
    return commit if name_of_call == name else None


def resolve_for_call(request: Any, name: str, revision: str | None = None) -> None:
    """Resolve the name that an admin request brings, for all groups that get the request now or at a restart.

    SGLang's messages have no field for a commit. So it travels in one that only SGLang's tokenizer workers use.
    """
    request.http_worker_ipc = resolve(name, revision) if contract.holds("hub-pins") else None


def commit_of(request: Any) -> str | None:
    """What `resolve_for_call` has found."""
    return request.http_worker_ipc


def resolve(name: str, revision: str | None = None) -> str | None:
    """The commit that a new launch of SGLang would use: the Hub's, or else the one in the cache."""
    return _usable_commit(name, revision, _commit_on_hub(name, revision))


def _usable_commit(name: str, revision: str | None, on_hub: str | None) -> str | None:
    cached = CachedModel(name)
    if on_hub is not None and _is_available(cached, on_hub):
        return on_hub
    return cached.commit(revision) or on_hub


def _commit_on_hub(name: str, revision: str | None) -> str | None:
    """None if the Hub does not say."""
    from huggingface_hub import HfApi, constants, get_hf_file_metadata, hf_hub_url
    from huggingface_hub.errors import HfHubHTTPError

    if revision is not None and COMMIT.fullmatch(revision):
        return revision
    timeout_s = constants.HF_HUB_ETAG_TIMEOUT
    try:
        try:
            url = hf_hub_url(name, "config.json", revision=revision)
            commit = get_hf_file_metadata(url, timeout=timeout_s).commit_hash
        except HfHubHTTPError as error:
            if error.response.status_code != 404:
                raise
            commit = inspect.unwrap(HfApi.model_info)(HfApi(), name, revision=revision, timeout=timeout_s).sha
    except Exception as error:  # the library raises its own exceptions, and those of its HTTP client
        logger.debug("The Hub has not resolved %s: %r", name, error)
        return None
    return commit if commit and COMMIT.fullmatch(commit) else None


def snapshots(name: str, revision: str | None, download_dir: str | None) -> list[Path]:
    """The folders in which SGLang looks for the files of a model from the Hub, in its order. They may not exist."""
    folders = []
    for cache in dict.fromkeys((download_dir, None)):
        cached = CachedModel(name, cache)
        if (commit := _commit_in(cache, name, revision) or cached.commit(revision)) is not None:
            folders.append(cached.snapshot(commit))
    return folders


def copy_of_snapshot(name: str, revision: str | None) -> Path | None:
    """The folder with the launch's copies of the model's small files. It may not exist."""
    commit = _commit_in(None, name, revision)
    return None if _folder is None or commit is None else _copies(name).snapshot(commit)


def _copies(name: str) -> CachedModel:
    assert _folder is not None
    return CachedModel(name, _folder / "copies")


def _reference(name: str, revision: str | None) -> str:
    return f"{name}@{revision or 'main'}"


def _link(reference: str) -> Path:
    """A commit is recorded as the target of a symbolic link, which only the first writer can create."""
    assert _folder is not None
    return _folder / "commits" / quote(reference, safe="")


def _pinned_commits() -> dict[str, str]:
    links = () if _folder is None else sorted((_folder / "commits").glob("*"))
    return {unquote(link.name): os.readlink(link) for link in links}


def _mark(*fact: str) -> Path:
    """An empty file, with which one process tells the others of the launch a fact."""
    assert _folder is not None
    return _folder / "marks" / hashlib.sha256("\n".join(fact).encode()).hexdigest()


def _mark_of_use(name_or_reference: str, commit: str) -> Path:
    return _mark("used", name_or_reference.partition("@")[0], commit)


# --- files


class _Lookup(NamedTuple):
    """One call that looks for files of a commit."""

    name: str
    #: as the caller gave it
    revision: str | None
    commit: str
    cache: str | None
    #: the path within the repository; empty if the caller wants the folder
    file: str
    wants_weights: bool

    @property
    def cached(self) -> CachedModel:
        return CachedModel(self.name, self.cache)

    @property
    def is_unused(self) -> bool:
        """Whether nobody has used the commit. A search of the cache then gets the cache's own, as in SGLang."""
        is_used = _commit_of_call(self.name) or _mark_of_use(self.name, self.commit).exists()
        return not is_used and not self.cached.snapshot(self.commit).exists()

    def copy_if_pruned(self) -> str | None:
        """The launch's copy of what the caller wants, if the cache has lost it."""
        copy = _copies(self.name).snapshot(self.commit) / self.file
        if self.wants_weights or not copy.exists():
            return None
        if self.file:
            is_pruned = not (self.cached.snapshot(self.commit) / self.file).exists()
        else:
            is_pruned = _copies(self.name).has_more_than(self.cached, self.commit)
        return str(copy) if is_pruned else None

    def keep_copy(self) -> None:
        if _commit_of_call(self.name):
            return  # a restart needs only the weights of an update, and adapters have their own copies
        snapshot = self.cached.snapshot(self.commit)
        with contextlib.suppress(OSError):  # without a copy, a restart needs the cache or the Hub
            files = [snapshot / self.file, *snapshot.iterdir()]
            _copies(self.name).add_copies(self.commit, snapshot, files)

    def note_download(self) -> None:
        """List the commit as used, and leave the cache's references as a download by branch would."""
        with contextlib.suppress(OSError):  # the client ignores a read-only cache too
            for revision in self._branches():
                self._update_reference(revision)
        if not _commit_of_call(self.name):
            with contextlib.suppress(OSError):
                _mark_of_use(self.name, self.commit).touch()

    def _branches(self) -> list[str]:
        """The branches and tags that mean the commit. Transformers resolves one first, and then passes the commit."""
        if _commit_of_call(self.name):
            # An update downloads only weights and their index, with which no program could start offline.
            is_whole = not self.file and not self.wants_weights
            revisions = [self.revision or "main"] if is_whole else []
        else:
            pinned = (each.partition("@") for each, commit in _pinned_commits().items() if commit == self.commit)
            revisions = [revision for name, _, revision in pinned if name == self.name]
        return [revision for revision in revisions if not COMMIT.fullmatch(revision)]

    def _update_reference(self, revision: str) -> None:
        """Once, because another program may move the reference later. And never back from a newer commit."""
        done = _mark("reference", str(self.cached.folder), revision, self.commit)
        if done.exists():
            return
        done.touch()
        before = self.cached.commit(revision)
        if before is None or (before != self.commit and _commit_on_hub(self.name, revision) == self.commit):
            self.cached.set_commit(revision, self.commit)


def _find(lookup: _Lookup, call: Callable[..., Any]) -> Any:
    """For functions that read only the cache, and return None for what it lacks."""
    found = call()
    if isinstance(found, str):
        lookup.keep_copy()
    return lookup.copy_if_pruned() if found is None else found


def _download(lookup: _Lookup, call: Callable[..., Any]) -> Any:
    import httpx

    # The copy of a folder may lack files that the Hub could give.
    if lookup.file and (copy := lookup.copy_if_pruned()) is not None:
        return copy
    try:
        found = call()
    except (OSError, httpx.HTTPError) as error:  # these include the client's own errors
        if (copy := lookup.copy_if_pruned()) is not None:
            return copy
        if lookup.file or not _has_hub_failed(error):
            raise
        try:
            found = call(local_files_only=True)
        except OSError:
            raise error from error.__cause__
    if isinstance(found, str):  # a dry run returns a description
        lookup.keep_copy()
        lookup.note_download()
    return found


def _has_hub_failed(error: Exception) -> bool:
    """Whether the client would have served the cached files of a branch after this error."""
    import httpx
    from huggingface_hub.errors import HfHubHTTPError, OfflineModeIsEnabled

    return isinstance(error, httpx.TransportError | HfHubHTTPError | OfflineModeIsEnabled)


# --- the Hub's replies


class _Reply(msgspec.Struct):
    status: int
    headers: dict[str, str]
    content: bytes


def _reply_file(question: str) -> Path:
    assert _folder is not None
    return _folder / "replies" / hashlib.sha256(question.encode()).hexdigest()


def _recorded(question: str) -> _Reply | None:
    try:
        return msgspec.msgpack.decode(_reply_file(question).read_bytes(), type=_Reply)
    except OSError:
        return None


def _record(question: str, reply: _Reply) -> None:
    file = _reply_file(question)
    with contextlib.suppress(OSError):  # a full disk costs only another request to the Hub
        if len(os.listdir(file.parent)) < MAX_RECORDED_REPLIES:
            write(file, msgspec.msgpack.encode(reply))


def _is_permanent(response: Any) -> bool:
    """Whether the Hub would always give this reply about a commit. Links for downloads and their tokens expire."""
    if response.status_code == 404:
        return response.headers.get("X-Error-Code") in (None, "EntryNotFound")
    if response.is_redirect:  # a renamed repository
        return bool(response.headers.get("Location", "").startswith("/"))
    return response.status_code == 200 and "/xet-read-token/" not in response.url.path


def _send_once(send: Callable[..., Any], request: Any, **options: Any) -> Any:
    import httpx

    is_lookup = request.method == "HEAD" or (request.method == "GET" and "/api/models/" in request.url.path)
    if not is_lookup or options.get("stream") or not COMMIT.search(request.url.path):
        return send(request, **options)
    question = f"{request.method} {request.url} {options.get('follow_redirects') is False}"
    if (reply := _recorded(question)) is not None:
        return httpx.Response(reply.status, headers=reply.headers, content=reply.content, request=request)
    response = send(request, **options)
    if _is_permanent(response):
        headers = {name: value for name, value in response.headers.items() if name not in _TRANSFER_HEADERS}
        _record(question, _Reply(response.status_code, headers, response.content))
    return response


# --- the wrappers


def install(folder: str) -> None:
    """Pin the names that this process looks up. Call this when SGLang can be imported, and before it reads a model."""
    global _folder
    if not contract.holds("hub-pins"):
        return
    is_first = _folder is None
    _folder = Path(folder)
    for part in ("commits", "marks", "replies"):
        (_folder / part).mkdir(parents=True, exist_ok=True)
    if is_first:
        _wrap_lookups()
        _wrap_http_client()


def _wrap_lookups() -> None:
    from huggingface_hub import HfApi, hf_hub_download, snapshot_download, try_to_load_from_cache
    from sglang.srt.model_loader.weight_utils import download_weights_from_hf
    from sglang.srt.utils.common import find_local_repo_dir

    for method in _API_METHODS:
        if hasattr(HfApi, method):
            setattr(HfApi, method, _with_commit(vars(HfApi)[method]))
    # SGLang's two functions read the cache's references themselves.
    runners = {
        hf_hub_download: _download,
        snapshot_download: _download,
        try_to_load_from_cache: _find,
        find_local_repo_dir: _find,
        download_weights_from_hf: None,
    }
    for function, run in runners.items():
        replace_everywhere(function.__name__, function, _with_commit(function, run))
    # It passes a commit, and no reference may move before it has all files.
    vars(sys.modules[snapshot_download.__module__])[hf_hub_download.__name__] = hf_hub_download
    api = sys.modules[HfApi.__module__]  # it also exports the methods of one instance as functions
    for method in _API_METHODS:
        if method in vars(api):
            replace_everywhere(method, vars(api)[method], _with_commit(vars(api)[method]))


def _with_commit(
    function: Callable[..., Any], run: Callable[[_Lookup, Callable[..., Any]], Any] | None = None
) -> Callable[..., Any]:
    """``run`` makes the call, if the function returns files."""
    parameters = list(inspect.signature(function).parameters)

    @functools.wraps(function)
    def with_commit(*positional: Any, **named: Any) -> Any:
        arguments = dict(zip(parameters, positional, strict=False)) | named
        lookup = _lookup_of(arguments)
        if lookup is None or (run is _find and lookup.is_unused):
            return function(*positional, **named)
        if not hasattr(lookup.revision, "resolved"):
            arguments["revision"] = lookup.commit
        leading = [arguments.pop(parameter) for parameter in parameters[: len(positional)]]
        call = functools.partial(function, *leading, **arguments)
        return call() if run is None or arguments.get("local_dir") else run(lookup, call)

    return with_commit


def _lookup_of(arguments: Mapping[str, Any]) -> _Lookup | None:
    """None unless the arguments name a model whose commit is known."""
    name = arguments.get("repo_id") or arguments.get("model_name_or_path")
    if not isinstance(name, str) or not is_name(name) or arguments.get("repo_type") not in (None, "model"):
        return None
    revision, cache = arguments.get("revision"), arguments.get("cache_dir")
    if (commit := _commit_in(cache, name, revision)) is None:
        return None
    file = os.path.join(arguments.get("subfolder") or "", arguments.get("filename") or "")
    patterns = arguments.get("allow_patterns") or ""
    patterns = [patterns] if isinstance(patterns, str) else patterns
    wants_weights = all(each.endswith(_WEIGHT_PATTERNS) for each in patterns)
    return _Lookup(name, revision, commit, cache, file, wants_weights)


def _wrap_http_client() -> None:
    from huggingface_hub import constants, set_client_factory
    from huggingface_hub.utils import _http

    constants.HF_HUB_DISABLE_TELEMETRY = True  # it makes a request of its own, and waits for the reply
    make_client = vars(_http).get("_GLOBAL_CLIENT_FACTORY")
    if make_client is None:
        logger.warning("With this release of huggingface_hub, a restart asks the Hub again for missing files.")
        return

    def make_recording_client() -> Any:
        client = make_client()
        client.send = functools.partial(_send_once, client.send)
        return client

    set_client_factory(make_recording_client)
