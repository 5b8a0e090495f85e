"""Refuses replaced weights that come with another configuration, tokenizer, processor, template or remote code.

All processes use the launch's copy of those files (`upstream.model_files`), so such weights would give wrong responses.
Files count as the same if SGLang loads the same from them: ``save_pretrained`` adds defaults, renames settings and
moves them between files.
"""

from __future__ import annotations

import ast
import contextlib
import json
import logging
import os
import re
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

from sglang_kevlar.config.weight_files import WeightFiles
from sglang_kevlar.core.causes import OutdatedLaunchError
from sglang_kevlar.upstream import model_files

logger = logging.getLogger(__name__)

#: Settings that say where a file came from, or that trainers change for themselves. A load converts the weights' dtype.
_IGNORED_SETTINGS = frozenset(
    {"_name_or_path", "_commit_hash", "_from_model_config", "transformers_version", "processor_class", "producer"}
    | {"use_cache", "gradient_checkpointing", "bos_token_id", "pad_token_id", "dtype", "torch_dtype", "unsloth_version"}
)
#: Trainers also move stop tokens between the files, so `_stop_tokens` compares those of all files together.
_NOT_COMPARED_BY_FILE = _IGNORED_SETTINGS | {"eos_token_id"}


class Flags(NamedTuple):
    """SGLang's flags that say which files it reads, and how."""

    model_path: str
    #: None if no tokenizer is loaded
    tokenizer_path: str | None = None
    chat_template: str | None = None
    tokenizer_mode: str = "auto"
    trust_remote_code: bool = False


@contextlib.contextmanager
def checked_model_files(files: WeightFiles, is_draft: bool = False) -> Iterator[None]:
    """The block loads the weights in ``files``. Raises OutdatedLaunchError."""
    if not model_files.has_copy(files.model_path):
        yield
        model_files.check_unchanged(files.model_path)  # the readers have checked it before the load
        return
    flags = _flags(files.model_path, is_draft)
    model_files.link_weights(files.model_path)
    check(files, flags)
    yield
    check(files, flags)  # a folder is often copied file by file
    model_files.accept_weights(files.identify())


def _flags(model_path: str, is_draft: bool) -> Flags:
    from sglang.srt.runtime_context import get_model, get_serving

    serving, trusts_code = get_serving(), get_model().trust_remote_code
    if is_draft or serving.skip_tokenizer_init:
        return Flags(model_path, trust_remote_code=trusts_code)
    return Flags(model_path, serving.tokenizer_path, serving.chat_template, serving.tokenizer_mode, trusts_code)


def check(files: WeightFiles, flags: Flags) -> None:
    """Raises OutdatedLaunchError if the weights were replaced, and other files with them."""
    if model_files.are_accepted(model_files.weights_stamp(files.model_path)):
        return
    edited = [part for part in _parts(flags) if _edited_files(part)]
    weights_id = files.identify() if edited else ""
    if not weights_id or model_files.are_accepted(weights_id):
        return
    # Other remote code comes first, and is not run.
    other = next((part for part in edited if not _loads_the_same(part, flags)), None)
    if other is not None:
        raise OutdatedLaunchError(
            f"the weights in {files.model_path} were replaced, and come with another {other.name} than the server was "
            f"started with ({', '.join(_edited_files(other))}); restart the server to serve them, or put the earlier "
            "files back"
        )


# --- the parts of a model


class _Part(NamedTuple):
    name: str
    #: a folder, or the part's only file
    path: str
    #: matches the relative paths of the part's files in the folder
    pattern: str = ""
    #: loads the part from a folder, and returns a value to compare; None if its files are compared instead
    load: Callable[[str, Flags], object] | None = None


def _parts(flags: Flags) -> list[_Part]:
    model, tokenizer = flags.model_path, flags.tokenizer_path
    code = r"(modeling|configuration|tokenization|\w*processing)_\w+\.py"
    parts = [_Part("remote code", path, code) for path in (model, tokenizer) if path and flags.trust_remote_code]
    parts += [
        _Part("configuration", model, r"(config|params)\.json", _configuration),
        _Part("generation configuration", model, r"generation_config\.json", _generation_configuration),
        _Part("set of stop tokens", model, r"(generation_)?config\.json", _stop_tokens),
        _Part("quantization", model, r"\w*quant\w*\.json"),
    ]
    if tokenizer is not None:
        templates = r"chat_template\.\w+|additional_chat_templates/.*"
        parts += [
            _Part("tokenizer", tokenizer, model_files.VOCABULARY, _tokenizer),
            _Part("processor", tokenizer, r"\w*processor_config\.json", _processor),
            _Part("chat template", tokenizer, rf"tokenizer_config\.json|{templates}", _template)
            if flags.chat_template is None
            else _Part("chat template", flags.chat_template),
        ]
    return [part for part in parts if model_files.has_copy(part.path)]


def _load_config(folder: str, flags: Flags) -> Any:
    from sglang.srt.hf_transformers.config import get_config

    return get_config(folder, trust_remote_code=flags.trust_remote_code)


def _load_generation_settings(folder: str, flags: Flags) -> dict[str, Any]:
    from sglang.srt.hf_transformers.common import get_generation_config

    generation = get_generation_config(folder, trust_remote_code=flags.trust_remote_code)
    return {} if generation is None else generation.to_diff_dict()


def _configuration(folder: str, flags: Flags) -> object:
    return _settings(_load_config(folder, flags).to_dict(), _NOT_COMPARED_BY_FILE)


def _generation_configuration(folder: str, flags: Flags) -> object:
    """Without the settings that ``save_pretrained`` repeats from the configuration."""
    own = _settings(_load_generation_settings(folder, flags), _NOT_COMPARED_BY_FILE)
    of_model = _settings(_load_config(folder, flags).get_text_config().to_dict())
    return {name: value for name, value in own.items() if value != of_model.get(name)}


def _stop_tokens(folder: str, flags: Flags) -> object:
    config = _load_config(folder, flags)
    sources = config.to_dict(), config.get_text_config().to_dict(), _load_generation_settings(folder, flags)
    given = [source.get("eos_token_id") for source in sources]
    if flags.tokenizer_path is not None:
        given.append(_load_tokenizer(flags.tokenizer_path, flags).eos_token_id)
    return {token for each in given for token in (each if isinstance(each, list) else [each])} - {None}


def _load_tokenizer(path: str, flags: Flags) -> Any:
    from sglang.srt.hf_transformers.tokenizer import get_tokenizer

    options = {"tokenizer_mode": flags.tokenizer_mode, "trust_remote_code": flags.trust_remote_code}
    return get_tokenizer(path, **options)


def _tokenizer(path: str, flags: Flags) -> object:
    """The vocabulary, merges and special tokens. ``save_pretrained`` may write another normalizer and pre-tokenizer."""
    tokenizer = _load_tokenizer(path, flags)
    pipeline = json.loads(tokenizer.backend_tokenizer.to_str()) if hasattr(tokenizer, "backend_tokenizer") else {}
    merges = pipeline.get("model", {}).get("merges")
    return tokenizer.get_vocab(), merges, tokenizer.eos_token_id, tokenizer.encode("")


def _template(path: str, flags: Flags) -> object:
    template = _load_tokenizer(path, flags).chat_template or ""
    templates = template if isinstance(template, dict) else {"default": template}
    return {name: _plain_text(text) for name, text in templates.items()}


def _processor(folder: str, flags: Flags) -> object:
    from sglang.srt.hf_transformers.processor import get_processor

    processor = get_processor(folder, trust_remote_code=flags.trust_remote_code)
    return _settings(json.loads(processor.to_json_string()))


# --- comparisons


def _edited_files(part: _Part) -> list[str]:
    """The part's files that are new or have other content. A missing file is no evidence: trainers save only some."""
    now, copy = Path(part.path), Path(model_files.copy_of(part.path))
    try:
        entries = [Path()] if copy.is_file() else list(model_files.entries_of(now))
    except OSError:
        return []
    entries = [entry for entry in entries if copy.is_file() or re.fullmatch(part.pattern, str(entry))]
    return [str(now / entry) for entry in entries if os.path.isfile(now / entry) and _differ(now / entry, copy / entry)]


def _differ(file: Path, copy: Path) -> bool:
    try:
        now, before = file.read_bytes(), copy.read_bytes()
        return now != before and _parsed(now, file.name) != _parsed(before, file.name)
    except (OSError, ValueError, SyntaxError):
        return True


def _parsed(content: bytes, name: str) -> object:
    """What a text file says, whatever an editor has done to its form. Raises ValueError or SyntaxError."""
    text = _plain_text(content.decode())
    if name.endswith(".py"):
        return ast.dump(ast.parse(text))
    if name.endswith("config.json"):
        return _settings(json.loads(text))
    return json.loads(text) if name.endswith(".json") else text


def _plain_text(text: str) -> str:
    return text.removeprefix("\ufeff").replace("\r\n", "\n").rstrip("\n")


def _settings(value: Any, ignored: frozenset[str] = _IGNORED_SETTINGS) -> Any:
    """Settings without the ignored and the unset ones, at every depth."""
    if isinstance(value, dict):
        named = {name: each for name, each in value.items() if name not in ignored and each is not None}
        return {name: _settings(each, ignored) for name, each in named.items()}
    if isinstance(value, list | tuple):
        return [_settings(each, ignored) for each in value]
    return value


def _loads_the_same(part: _Part, flags: Flags) -> bool:
    if part.load is None:
        return False
    try:
        with tempfile.TemporaryDirectory() as parent:
            # Under its own path, SGLang would be given the copy of the folder.
            now = model_files.below(Path(parent), part.path)
            now.parent.mkdir(parents=True, exist_ok=True)
            now.symlink_to(Path(part.path).absolute())
            return part.load(str(now), flags) == part.load(part.path, flags)
    except Exception as error:  # the loaders raise all kinds, and remote code its own
        logger.warning("The %s in %s cannot be loaded: %s", part.name, part.path, error)
        return False
