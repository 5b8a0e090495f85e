"""The name of a set of model weights.

`weights.update_log` names them, and a change at run time makes another name. Who has which is written in one place
each: a group in `GroupLifecycle.weights`, a request in `Entry.weights`. `Journal.weights` are those with which requests
begin.
"""

from __future__ import annotations

from typing import NewType

#: KV that was computed with weights of one name is never used with others.
WeightsName = NewType("WeightsName", str)

#: of a group while its weights change
CHANGING = WeightsName("")
#: of the weights from the command line
AT_START = WeightsName("0")
