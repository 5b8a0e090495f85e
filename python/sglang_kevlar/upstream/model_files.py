"""Pins a local model's configuration, tokenizer, processor, templates and remote code, for all processes of a launch.

SGLang's processes start together, and so read the same files. Ours restart one by one, perhaps weeks later. So the
preparation copies these files into the run directory, and the functions that read them are given the copy. SGLang's
arguments keep the user's path: clients see no difference, and the weights are read from there. `upstream.hub` does the
same for names on the Hub.

A copy looks like its folder. Weights and other large files are links, and its path ends with the folder's path, because
SGLang chooses templates and parsers by the words in a path.

A GGUF file holds its tokenizer beside its weights, and is too large to copy. For such a file, and for a folder whose
copy has failed, the preparation records a digest instead. A process that finds another digest does not start.
"""

from __future__ import annotations

import contextlib
import functools
import hashlib
import inspect
import logging
import os
import re
import shutil
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

from sglang_kevlar.core.causes import OutdatedLaunchError
from sglang_kevlar.upstream import contract
from sglang_kevlar.upstream.wrapping import replace_everywhere

logger = logging.getLogger(__name__)

#: Limits for the copy of one folder. Files beyond them are linked.
MAX_COPIED_FILES = 256
MAX_COPIED_BYTES = 256 << 20
#: the limit for one file whose name is not that of a model's file, such as a data set or a log
MAX_UNKNOWN_FILE_BYTES = 1 << 20
#: How much of a file a digest covers. A GGUF file begins with its configuration and its tokenizer.
MAX_DIGESTED_BYTES = 64 << 20

_WEIGHTS = re.compile(r"\.(safetensors|bin|pt|pth|gguf|index\.json)$")
_TEXT = re.compile(r"\.(json|jinja|py|txt|yaml|yml)$")
_MODEL_FILE = re.compile(r"token(izer|s)|vocab|merges|tekken|config|template|quant|\.(model|tiktoken|spm|codes)$")
#: the names of a tokenizer's files
VOCABULARY = r"(tokenizer|vocab|merges|tekken|special_tokens|added_tokens)[^/]*|[^/]*\.(model|tiktoken)"
_DIGESTED = re.compile(rf"{VOCABULARY}|(config|params)\.json")
#: the names under which the wrapped functions take the path of a folder or file
_PATH_PARAMETERS = frozenset(
    {"model", "model_name", "model_path", "model_name_or_path", "pretrained_model_name_or_path", "path_or_repo_id"}
    | {"tokenizer_name", "chat_template_arg", "completion_template_arg"}
)

#: the launch's folder for copies; None in a process that pins nothing
_folder: Path | None = None


# --- the copies


def copy_of(path: str) -> str:
    """The launch's copy of a folder or file that a flag names. Returns ``path`` if there is none."""
    return str(below(_place(path), path)) if has_copy(path) else path


def has_copy(path: str) -> bool:
    return _folder is not None and _place(path).is_dir()


def below(parent: Path, path: str) -> Path:
    """A path in ``parent`` that has the words of ``path``."""
    names = [name for name in os.path.normpath(path).split("/") if name not in ("", ".", "..")]
    return parent.joinpath(*names or ["model"])


def keep(flags: Any) -> None:
    """Copy the local files that SGLang's ``flags`` name and that have no copy yet. Only the preparation calls this."""
    paths = [flags.model_path, flags.tokenizer_path, flags.speculative_draft_model_path]
    paths += [flags.chat_template, flags.completion_template]
    for path in dict.fromkeys(filter(None, paths)):
        if _folder is None or has_copy(path) or _digest_file(path).exists():
            continue
        is_model_folder = os.path.isdir(path) and not _is_adapter(path)
        is_file = os.path.isfile(path)
        if is_model_folder or (is_file and path.endswith((".json", ".jinja"))):
            try:
                _copy(path)
            except OSError as error:
                shutil.rmtree(_place(path), ignore_errors=True)
                logger.warning("Cannot copy %s into the run directory, so restarts read it again: %s.", path, error)
        if (is_model_folder or is_file) and not has_copy(path):
            with contextlib.suppress(OSError):  # a full disk
                _digest_file(path).write_text(files_digest(path), encoding="utf-8")


def _place(path: str) -> Path:
    assert _folder is not None
    return _folder / hashlib.sha256(os.fsencode(os.path.normpath(path))).hexdigest()[:16]


def _is_adapter(folder: str) -> bool:
    """SGLang serves such a folder as the base model that it names, and remembers that by the folder's path."""
    return os.path.exists(f"{folder}/adapter_config.json") and not os.path.exists(f"{folder}/config.json")


def _copy(path: str) -> None:
    """Raises OSError."""
    copy = below(_place(path), path)
    source = Path(path).resolve()  # a link may move meanwhile
    copy.parent.mkdir(parents=True)
    if source.is_file():
        shutil.copyfile(source, copy)
        return
    entries = list(entries_of(source))
    copied = _to_copy(source, entries)
    if sum(copied.values()) > shutil.disk_usage(copy.parent).free // 2:
        raise OSError("that would take more than half of its free space")
    copy.mkdir()
    for entry in entries:
        (copy / entry).parent.mkdir(exist_ok=True)
        if entry in copied:
            shutil.copyfile(source / entry, copy / entry)
        else:
            (copy / entry).symlink_to(Path(path, entry).absolute())
    accept_weights(weights_stamp(path))


def entries_of(folder: Path) -> Iterator[Path]:
    """The relative paths of what a folder holds, with the contents of its small subfolders in their place.

    A subfolder with weights counts as another checkpoint, unless it is a module of Sentence Transformers (``2_Dense``).
    """
    for entry in sorted(folder.iterdir()):
        names = []
        if not entry.name.startswith("."):
            with contextlib.suppress(OSError):  # a file, or unreadable
                names = sorted(os.listdir(entry))
        is_checkpoint = any(map(_WEIGHTS.search, names)) and not re.fullmatch(r"\d+_[A-Za-z]+", entry.name)
        if 0 < len(names) <= MAX_COPIED_FILES and not is_checkpoint:
            yield from (Path(entry.name, name) for name in names)
        else:
            yield Path(entry.name)


def _to_copy(folder: Path, entries: Iterable[Path]) -> dict[Path, int]:
    """The entries that may be a model's files, with their sizes. Likely ones take precedence within the limits."""
    candidates = []
    for entry in entries:
        file, is_known = folder / entry, bool(_MODEL_FILE.search(entry.name))
        may_be_read = (is_known or _TEXT.search(entry.name)) and not _WEIGHTS.search(entry.name)
        if may_be_read and os.path.isfile(file) and os.access(file, os.R_OK):
            size = file.stat().st_size
            is_data = entry.suffix in (".jsonl", ".parquet", ".arrow", ".npy")
            if size <= MAX_UNKNOWN_FILE_BYTES or (is_known and not is_data):
                candidates.append((len(entry.parts), not is_known and entry.suffix != ".py", size, entry))
    chosen: dict[Path, int] = {}
    for *_, size, entry in sorted(candidates)[:MAX_COPIED_FILES]:
        if sum(chosen.values()) + size <= MAX_COPIED_BYTES:
            chosen[entry] = size
    return chosen


# --- files without a copy


def files_digest(path: str) -> str:
    """Of the tokenizer and the configuration in a model's folder or file. Empty if ``path`` cannot be read."""
    source = Path(path)
    try:
        if source.is_dir():
            files = _digested_in(source)
        elif source.suffix == ".gguf":
            files = [source, *_digested_in(source.parent)]  # SGLang prefers a tokenizer that lies beside the file
        else:
            files = [source]
        return hashlib.sha256(repr([(file.name, _digest_of(file)) for file in files]).encode()).hexdigest()
    except OSError:
        return ""


def _digested_in(folder: Path) -> list[Path]:
    return [file for file in sorted(folder.iterdir()) if _DIGESTED.fullmatch(file.name) and file.is_file()]


def _digest_of(file: Path) -> str:
    with file.open("rb") as opened:
        return hashlib.sha256(opened.read(MAX_DIGESTED_BYTES)).hexdigest()


def _digest_file(path: str) -> Path:
    return _place(path).with_suffix(".digest")


def check_unchanged(path: str) -> None:
    """Raise OutdatedLaunchError if a folder or file of the launch has no copy, and has changed since the launch."""
    if _folder is None or not _digest_file(path).exists():
        return
    at_launch = _digest_file(path).read_text(encoding="utf-8")
    now = files_digest(path)
    if at_launch and now and now != at_launch:
        raise OutdatedLaunchError(
            f"{path} was replaced, and may have another tokenizer or configuration than the server was started with; "
            "restart the server to serve it, or put the earlier files back"
        )


# --- the weights beside them


def _weights_in(folder: str) -> list[Path]:
    try:
        return sorted(file for file in Path(folder).absolute().iterdir() if _WEIGHTS.search(file.name))
    except OSError:
        return []


def link_weights(folder: str) -> None:
    """Give the copy the weight files that its folder has now. Some readers of a configuration look at their headers."""
    copy = copy_of(folder)
    for link in _weights_in(copy):
        if link.is_symlink() and not os.path.exists(link):
            link.unlink(missing_ok=True)
    for file in _weights_in(folder):
        with contextlib.suppress(OSError):  # usually, it has the link
            Path(copy, file.name).symlink_to(file)


def weights_stamp(folder: str) -> str:
    """Changes whenever the folder's weights are written or replaced, and is known without reading them."""
    digest = hashlib.sha256()
    for file in _weights_in(folder):
        with contextlib.suppress(OSError):
            status = file.stat()
            digest.update(repr((file.name, status.st_ino, status.st_size, status.st_ctime_ns)).encode())
    return digest.hexdigest()


def accept_weights(name: str) -> None:
    """Record that the weights with this id or `weights_stamp` go with the launch's files."""
    if _folder is not None and name:
        with contextlib.suppress(OSError):  # a full disk
            (_folder / "accepted" / name).touch()


def are_accepted(name: str) -> bool:
    return _folder is not None and (_folder / "accepted" / name).is_file()


# --- the wrappers


def install(folder: str) -> None:
    """Make this process read the copies. Call this when SGLang can be imported, and before it reads a model."""
    global _folder
    if not contract.holds("file-pins"):
        return
    _folder = Path(folder)
    (_folder / "accepted").mkdir(parents=True, exist_ok=True)
    _wrap_readers()


@functools.cache
def _wrap_readers() -> None:
    from sglang.srt.configs.model_config import ModelConfig
    from sglang.srt.configs.quant_utils import has_hf_quant_config
    from sglang.srt.hf_transformers.common import _resolve_local_or_cached_file, get_generation_config
    from sglang.srt.hf_transformers.config import get_config
    from sglang.srt.hf_transformers.processor import get_processor
    from sglang.srt.hf_transformers.tokenizer import get_tokenizer
    from sglang.srt.model_loader.weight_utils import get_quant_config
    from sglang.srt.parser.conversation import get_model_config
    from sglang.srt.parser.template_manager import TemplateManager
    from transformers.dynamic_module_utils import get_cached_module_file
    from transformers.utils.hub import cached_files

    loaders = get_generation_config, get_processor, get_tokenizer
    without_transformers = _resolve_local_or_cached_file, get_model_config, has_hf_quant_config
    # Models and processors also call Transformers themselves, which finds every file with these two functions.
    for function in (*loaders, *without_transformers, cached_files, get_cached_module_file):
        replace_everywhere(function.__name__, function, _with_copies(function))
    replace_everywhere("get_config", get_config, _with_origin(_with_copies(get_config)))
    replace_everywhere("get_quant_config", get_quant_config, _with_copy_as_model_path(get_quant_config))
    for method in ("_parse_quant_hf_config", "_find_quant_modelslim_config"):
        setattr(ModelConfig, method, _with_copy_as_model_path(getattr(ModelConfig, method)))
    for method in ("load_chat_template", "load_completion_template"):
        setattr(TemplateManager, method, _with_copies(getattr(TemplateManager, method)))


def _with_copies(function: Callable[..., Any]) -> Callable[..., Any]:
    parameters = list(inspect.signature(function).parameters)

    def pinned(parameter: str, value: Any) -> Any:
        if parameter not in _PATH_PARAMETERS or not isinstance(value, str | Path):
            return value
        check_unchanged(str(value))
        return copy_of(str(value)) if has_copy(str(value)) else value

    @functools.wraps(function)
    def with_copies(*positional: Any, **named: Any) -> Any:
        leading = [*map(pinned, parameters, positional), *positional[len(parameters) :]]
        return function(*leading, **{name: pinned(name, value) for name, value in named.items()})

    return with_copies


def _with_origin(get_config: Callable[..., Any]) -> Callable[..., Any]:
    """A configuration names its folder, in which some models look for more weights."""

    @functools.wraps(get_config)
    def with_origin(model: Any, *positional: Any, **named: Any) -> Any:
        config = get_config(model, *positional, **named)
        if has_copy(str(model)) and config._name_or_path == copy_of(str(model)):
            config._name_or_path = str(model)
        return config

    return with_origin


def _with_copy_as_model_path(function: Callable[..., Any]) -> Callable[..., Any]:
    """For a function whose first parameter is a ``ModelConfig``."""

    @functools.wraps(function)
    def with_copy(model_config: Any, *positional: Any, **named: Any) -> Any:
        folder = model_config.model_path
        if has_copy(folder):
            link_weights(folder)
        model_config.model_path = copy_of(folder)
        try:
            return function(model_config, *positional, **named)
        finally:
            model_config.model_path = folder

    return with_copy
