"""Pins each name on the Hugging Face Hub to one commit, for all processes of a launch.

SGLang, Transformers and remote code look names up in dozens of places, and many of those ignore ``--revision``. So the
Hub client's own functions are wrapped. The first lookup of a name records its commit in the run directory, and every
later one gets that commit. SGLang's arguments keep the name, so clients see no difference.

A commit never changes, so the Hub's replies about it are recorded too. A restart repeats the lookups of the first
start, and therefore needs the Hub only for files that have left the cache.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import inspect
import logging
import os
import re
import secrets
import sys
from collections.abc import Callable, Iterator, Mapping
from contextvars import ContextVar
from pathlib import Path
from typing import Any
from urllib.parse import quote, unquote

import msgspec

from sglang_kevlar.upstream import contract

logger = logging.getLogger(__name__)

COMMIT = re.compile("[0-9a-f]{40}")
_NAME = re.compile(r"(\w[\w.-]*/)?\w[\w.-]*")
#: A start needs a few dozen replies. Beyond this number, the Hub is asked each time.
MAX_RECORDED_REPLIES = 10_000
#: headers that describe one transfer, and not the reply
_TRANSFER_HEADERS = ("content-encoding", "transfer-encoding", "set-cookie")
_API_METHODS = ("file_exists", "list_repo_tree", "model_info", "resolve_revision")

#: the launch's folder for commits and replies; None in a process that pins nothing
_folder: Path | None = None
#: the references that the Hub has not resolved, for which this process does not wait again
_unresolved: set[str] = set()
#: the name and the commit that the current admin call has brought
_of_call: ContextVar[tuple[str, str] | None] = ContextVar("commit of the call", default=None)


# --- commits


def is_name(path: str | None) -> bool:
    """Whether SGLang would look for ``path`` on the Hub."""
    uses_modelscope = os.environ.get("SGLANG_USE_MODELSCOPE", "").lower() in ("1", "true")
    return path is not None and bool(_NAME.fullmatch(path)) and not os.path.exists(path) and not uses_modelscope


def commits() -> dict[str, str]:
    """The launch's commits so far, by ``NAME@REVISION``."""
    links = () if _folder is None else sorted((_folder / "commits").glob("*"))
    return {unquote(link.name): os.readlink(link) for link in links}


def adopt(others: Mapping[str, str]) -> None:
    """Use the `commits` of another launch. Call this only before the launch has started a rank or a frontend."""
    for reference, commit in others.items():
        name, has_revision, _ = reference.partition("@")
        if _folder is None or not (has_revision and is_name(name) and COMMIT.fullmatch(commit)):
            continue
        if not _is_available(name, commit):
            logger.warning("Cannot use the server's commit %s of %s: HF_HUB_OFFLINE is set.", commit, name)
            continue
        _link(reference).unlink(missing_ok=True)
        _link(reference).symlink_to(commit)


def pin(name: str, revision: str | None = None) -> str | None:
    """The launch's commit for this name. Returns ``revision`` if neither the Hub nor its cache knows a commit."""
    # A revision that the Hub client has resolved looks like the name of a branch, and carries its commit.
    is_resolved = revision is not None and (hasattr(revision, "resolved") or COMMIT.fullmatch(revision))
    if _folder is None or is_resolved or not is_name(name):
        return revision
    of_call = _of_call.get()
    if of_call is not None and of_call[0] == name:
        return of_call[1]
    reference = f"{name}@{revision or 'main'}"
    if not _link(reference).is_symlink():
        commit = _cached_commit(name, revision) if reference in _unresolved else resolve(name, revision)
        if commit is None:
            _unresolved.add(reference)
            return revision
        with contextlib.suppress(FileExistsError):  # another process was first
            _link(reference).symlink_to(commit)
    return os.readlink(_link(reference))


def _pin_in(cache: str | None, name: str, revision: str | None) -> str | None:
    """Like `pin`, for --download-dir. Offline, SGLang serves that folder's commit if it lacks the launch's."""
    commit = pin(name, revision)
    if not cache or commit is None or commit is revision or _is_available(name, commit, cache):
        return commit
    return _cached_commit(name, revision, cache) or commit


def _is_available(name: str, commit: str, cache: str | None = None) -> bool:
    """Whether the commit is in the cache, or may be downloaded."""
    from huggingface_hub import constants

    return not constants.HF_HUB_OFFLINE or (_cache_of(name, cache) / "snapshots" / commit).exists()


@contextlib.contextmanager
def pinned_for_call(name: str, commit: str | None) -> Iterator[None]:
    """Within the block, ``name`` means this commit instead of the launch's."""
    token = _of_call.set((name, commit) if commit and COMMIT.fullmatch(commit) else None)
    try:
        yield
    finally:
        _of_call.reset(token)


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
        # A download by commit does not write this file, without which a later launch could not start offline.
        if commit and commit != _cached_commit(name, revision):
            _write(_cache_of(name) / "refs" / (revision or "main"), commit.encode())
    except Exception as error:  # the library raises its own exceptions, and those of its HTTP client
        logger.debug("The Hub has not resolved %s: %r", name, error)
    return _cached_commit(name, revision)


def snapshots(name: str, revision: str | None, download_dir: str | None) -> list[Path]:
    """The folders in which SGLang looks for the files of a model from the Hub, in its order."""
    found = []
    for cache in dict.fromkeys((download_dir, None)):
        pinned = _pin_in(cache, name, revision)
        commit = _cached_commit(name, pinned, cache) or pinned or "main"
        found.append(_cache_of(name, cache) / "snapshots" / commit)
    return [folder for folder in found if folder.is_dir()]


def _link(reference: str) -> Path:
    """A commit is recorded as the target of a symbolic link, which only the first writer can create."""
    assert _folder is not None
    return _folder / "commits" / quote(reference, safe="")


def _cache_of(name: str, cache: str | None = None) -> Path:
    from huggingface_hub import constants

    return Path(cache or constants.HF_HUB_CACHE, f"models--{name.replace('/', '--')}").expanduser()


def _cached_commit(name: str, revision: str | None, cache: str | None = None) -> str | None:
    try:
        commit = (_cache_of(name, cache) / "refs" / (revision or "main")).read_text(encoding="utf-8").strip()
    except OSError:
        return None
    return commit if COMMIT.fullmatch(commit) else None


def _write(file: Path, content: bytes) -> None:
    """Atomic, also if other processes write the same file."""
    file.parent.mkdir(parents=True, exist_ok=True)
    temporary = file.with_name(f"{file.name}.{secrets.token_hex(4)}.tmp")
    temporary.write_bytes(content)
    temporary.replace(file)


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
            _write(file, msgspec.msgpack.encode(reply))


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
    for part in ("commits", "replies"):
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
    of_sglang = download_weights_from_hf, find_local_repo_dir
    for function in (hf_hub_download, snapshot_download, try_to_load_from_cache, *of_sglang):
        _replace_everywhere(function.__name__, function, _with_commit(function))
    api = sys.modules[HfApi.__module__]  # it also exports the methods of one instance as functions
    for method in _API_METHODS:
        if method in vars(api):
            _replace_everywhere(method, vars(api)[method], _with_commit(vars(api)[method]))


def _replace_everywhere(name: str, original: object, replacement: object) -> None:
    """Many modules have imported the function by its name already."""
    for module in list(sys.modules.values()):
        if inspect.ismodule(module) and vars(module).get(name) is original:
            vars(module)[name] = replacement


def _with_commit(function: Callable[..., Any]) -> Callable[..., Any]:
    parameters = list(inspect.signature(function).parameters)

    @functools.wraps(function)
    def with_commit(*positional: Any, **named: Any) -> Any:
        arguments = dict(zip(parameters, positional, strict=False)) | named
        name = arguments.get("repo_id") or arguments.get("model_name_or_path")
        if isinstance(name, str) and arguments.get("repo_type") in (None, "model"):
            arguments["revision"] = _pin_in(arguments.get("cache_dir"), name, arguments.get("revision"))
        leading = [arguments.pop(parameter) for parameter in parameters[: len(positional)]]
        return function(*leading, **arguments)

    return with_commit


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
