"""Keeps the label of the weights (``weight_version``) true.

A trainer or an operator gives a label to certain weights. Weights that may be others get a label derived from it, which
no version constraint takes for the original.
"""

from __future__ import annotations

import re

#: of the weights on the command line, unless --weight-version sets another
DEFAULT_LABEL = "default"

_DERIVED = re.compile(r"\+unconfirmed$")


def unconfirmed_label(label: str) -> str:
    """For weights after an update in memory whose result nobody has heard."""
    return f"{label}+unconfirmed"


def is_derived(label: str) -> bool:
    return _DERIVED.search(label) is not None
