"""The settings on which all worker groups of a cluster must agree.

SGLang resolves many flags by the hardware, so two hosts with the same command differ in their resolved values. Such a
difference is accepted, unless it changes how requests are read, or the precision of the output (`Flags.agreed`).

`Configuration` is stored in the launch plan and sent to other hosts in the join handshake (`cluster.protocol`), so its
fields and their size limits are part of the wire format.
"""

from __future__ import annotations

import ast
import contextlib
import hashlib
from collections.abc import Mapping
from typing import Annotated

import msgspec
from msgspec import Meta

from sglang_kevlar.config import secret_flags

MAX_TEXT = 4096
MAX_RANKS = 1024

Text = Annotated[str, Meta(max_length=MAX_TEXT)]
Short = Annotated[str, Meta(max_length=256)]
Values = Annotated[dict[Short, Text], Meta(max_length=1024)]

#: The prefixes of secret flags. `Flags` leaves them out, so their resolved values are compared.
SECRETS = ("watermark_key", "watermark_config")
#: The key in `Configuration.other` for the content of the --lora-paths adapters. A frontend without groups lacks it.
ADAPTER_FILES = "the files of --lora-paths"
#: The suffixes of the flags that a group may give if its frontend does not: the choice of kernels, and the seed that a
#: frontend has drawn for its groups.
_LEFT_TO_GROUPS = ("attention_backend", "sampling_backend", "runner_backend", "page_size", "random_seed")


class Flags(msgspec.Struct, frozen=True, kw_only=True):
    """Tells what the operator chose from what SGLang decided. The keys are those of `Configuration.values`."""

    #: the flags that the operator gave, and digests of the model that no hardware affects
    given: Values
    #: The resolved values that must be equal, whoever chose them. Empty in a frontend that awaits its first group.
    agreed: Values = {}
    #: SGLang's decisions, by field of ``ServerArgs``. A frontend without groups of its own takes them over.
    decided: Annotated[dict[Short, object], Meta(max_length=1024)] = {}
    #: The launch's `upstream.hub.commits`, which such a frontend takes over too.
    commits: Values = {}


class Configuration(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True, omit_defaults=True):
    """The model and the resolved flags of a launch."""

    version: Short
    upstream: Short
    model: Text
    #: digest of the model's files, so that the path of the model does not matter
    model_digest: Short
    tp: Annotated[int, Meta(ge=1, le=MAX_RANKS)]
    pp: Annotated[int, Meta(ge=1, le=MAX_RANKS)]
    dtype: Short
    quantization: Short | None = None
    kv_cache_dtype: Short
    page_size: Annotated[int, Meta(ge=1)]
    context_length: Annotated[int, Meta(ge=1)]
    #: further flags that affect the output, by name
    other: Values = {}
    #: None if every resolved value must be equal, as between the nodes of a group.
    flags: Flags | None = None

    def values(self) -> dict[str, object]:
        """By name, in a form that is equal for equal settings."""
        names = [name for name in self.__struct_fields__ if name not in ("other", "flags")]
        return {name: getattr(self, name) for name in names} | _with_sorted_keys(self.other)

    def without_adapters(self) -> Configuration:
        """The configuration of a launch whose adapters are compared for each request (`siblings.adapter_ids`)."""
        other = {name: value for name, value in self.other.items() if name not in ("lora_paths", ADAPTER_FILES)}
        return msgspec.structs.replace(self, other=other)

    def tensor_settings(self) -> dict[str, object]:
        """The values on which `tensor_format` depends."""
        return {name: value for name, value in self.values().items() if name not in ("version", "random_seed")}

    @property
    def tensor_format(self) -> str:
        """A digest that two groups share only if one may copy the other's weights and KV cache.

        Kernels rearrange tensors, often without changing their shapes. So every resolved flag counts.
        """
        values = sorted(self.tensor_settings().items())
        return hashlib.blake2b(repr(values).encode(), digest_size=16).hexdigest()

    def differences(self, there: Configuration) -> list[str]:
        """Name each value that keeps both from serving together. ``self`` is "here", the other one "there"."""
        mine, theirs = self.values(), there.values()
        found = {name: _both(name, mine, theirs) for name in unequal(mine, theirs)}
        if self.flags is None or there.flags is None:
            return list(found.values())
        given_mine, given_theirs = self.flags.given, there.flags.given
        chosen = [name for name in unequal(given_mine, given_theirs) if not _is_left_to_groups(name, given_mine)]
        if ADAPTER_FILES in mine and ADAPTER_FILES in theirs:
            chosen.append(ADAPTER_FILES)
        found = {
            name: text
            for name, text in found.items()
            if name in chosen or name.startswith(("version", "upstream", *SECRETS))
        }
        agreed_there = _with_sorted_keys(there.flags.agreed)
        for name, value in _with_sorted_keys(self.flags.agreed).items():
            if (other := agreed_there.get(name, value)) != value:
                found.setdefault(name, f"{name}: {value} here, {other} there, as SGLang decided on each host")
        return list(found.values())


def stable_repr(value: object, sort_keys: bool = False) -> str:
    """`repr`, with the members of each set sorted, because their order differs between processes.

    All else is written exactly as by `repr`: siblings of different versions compare these texts.
    """
    if isinstance(value, set | frozenset) and value:
        return "{" + ", ".join(sorted(map(stable_repr, value))) + "}"
    if type(value) is list:
        return "[" + ", ".join(stable_repr(each, sort_keys) for each in value) + "]"
    if type(value) is dict:
        items = [f"{key!r}: {stable_repr(each, sort_keys)}" for key, each in value.items()]
        return "{" + ", ".join(sorted(items) if sort_keys else items) + "}"
    return repr(value)


def _with_sorted_keys(texts: Mapping[str, str]) -> dict[str, str]:
    """Sort the dictionaries in each `stable_repr`. They travel unsorted, as earlier versions expect."""
    found = dict(texts)
    for name, text in texts.items():
        if text.startswith(("{", "[")):
            with contextlib.suppress(ValueError, TypeError, SyntaxError, MemoryError, RecursionError):  # no literal
                found[name] = stable_repr(ast.literal_eval(text), sort_keys=True)
    return found


def _is_left_to_groups(name: str, given: dict[str, str]) -> bool:
    return name.endswith(_LEFT_TO_GROUPS) and name not in given


def unequal(mine: Mapping[str, object], theirs: Mapping[str, object]) -> list[str]:
    return [name for name in {**mine, **theirs} if name not in mine or name not in theirs or mine[name] != theirs[name]]


def is_secret(name: str) -> bool:
    """Whether a value of `Configuration` may hold a key or credentials."""
    return name.startswith(SECRETS) or f"--{name.replace('_', '-')}" in secret_flags.OPTIONS


def _both(name: str, mine: Mapping[str, object], theirs: Mapping[str, object]) -> str:
    if is_secret(name):
        return f"{name}: differs (its values are secret)"  # both hosts log this text
    here, there = (repr(values[name]) if name in values else "not set" for values in (mine, theirs))
    return f"{name}: {here} here, {there} there"
