"""The name of a set of model weights.

`weights.update_log` gives the names, and every update at run time makes a new one. A group's weights are in
`GroupLifecycle.weights`, a request's in `Entry.weights`, and those for new requests in `Journal.weights`.
"""

from __future__ import annotations

from typing import NewType

#: KV that was computed with weights of one name is never used with others.
WeightsName = NewType("WeightsName", str)

#: of a group while its weights change
CHANGING = WeightsName("")
#: of the weights from the command line
AT_START = WeightsName("0")
