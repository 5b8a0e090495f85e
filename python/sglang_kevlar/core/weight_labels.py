"""Keeps the label of the weights (``weight_version``) true.

A trainer or an operator gives a label to certain weights. A group that starts later may find others in the same files.
It then copies the right ones from a peer. Weights that stay different get a label derived from the original, which no
version constraint takes for that original.
"""

from __future__ import annotations

import re
from collections.abc import Callable
from enum import Enum
from typing import TypeAlias

from sglang_kevlar.core.weights_identity import Match, WeightsIdentity
from sglang_kevlar.core.weights_name import may_be_same

#: of the weights on the command line, unless --weight-version sets another
DEFAULT_LABEL = "default"
#: of the fingerprint, in a label
_FINGERPRINT_CHARS = 8
_DERIVED = re.compile(r"\+(unconfirmed|replaced-\w+)$")

#: Given the weights that a group has loaded, returns those that their name stands for, with the label. The first
#: fingerprint that is reported for a name is the right one. Returns None for a name that is not in use.
NamedWeights: TypeAlias = Callable[[WeightsIdentity], WeightsIdentity | None]


class Remedy(Enum):
    """What a group does before it serves the weights that it has loaded."""

    NONE = "none"
    COPY_FROM_PEER = "copy from a peer"
    NEW_LABEL = "new label"
    STAY_OUT = "stay out"


def choose_remedy(found: WeightsIdentity, named: WeightsIdentity, has_peer: bool, has_same_tokenizer: bool) -> Remedy:
    """
    Args:
        found: the weights that the group has loaded.
        named: those that it was to load.
        has_peer: whether a group that `has_named_weights` can give them to it.
        has_same_tokenizer: whether the tokenizer and the configuration beside the files are known to be unchanged.
    """
    if not is_replaced(found, named):
        return Remedy.NONE
    if has_peer:
        return Remedy.COPY_FROM_PEER
    return Remedy.NEW_LABEL if has_same_tokenizer else Remedy.STAY_OUT


def is_replaced(found: WeightsIdentity, named: WeightsIdentity) -> bool:
    return not may_be_same(found.fingerprint, named.fingerprint)


def has_named_weights(peer: WeightsIdentity, named: WeightsIdentity) -> bool:
    return peer.name == named.name and peer.compare(named) is Match.EQUAL


def replaced_label(found: WeightsIdentity, named: WeightsIdentity) -> str:
    """Groups that have found the same files get the same label."""
    return f"{named.label}+replaced-{found.fingerprint[:_FINGERPRINT_CHARS]}"


def unconfirmed_label(label: str) -> str:
    """For weights after an update in memory whose result nobody has heard."""
    return f"{label}+unconfirmed"


def is_derived(label: str) -> bool:
    return _DERIVED.search(label) is not None


def true_labels(reported: list[str], replaced: str, is_still_replaced: bool) -> list[str]:
    """The labels of a response's ranges of tokens.

    Args:
        reported: by the scheduler, which does not know that its weights are replaced ones.
        replaced: the group's last `replaced_label`.
        is_still_replaced: False if an update has given the group other weights since.
    """
    original, separator, fingerprint = replaced.rpartition("+replaced-")
    if is_still_replaced:
        return [f"{label}{separator}{fingerprint}" for label in reported]
    began_before_update = len(reported) > 1 and reported[0] == original
    return [replaced, *reported[1:]] if began_before_update else reported


class FirstWeights:
    """`NamedWeights` for a frontend without an update log, whose label never changes."""

    def __init__(self, label: str = DEFAULT_LABEL) -> None:
        self._named = WeightsIdentity(label=label)

    def __call__(self, found: WeightsIdentity) -> WeightsIdentity:
        if found.name != self._named.name or not self._named.fingerprint:
            self._named = WeightsIdentity(found.name, self._named.label, found.fingerprint)
        return self._named
