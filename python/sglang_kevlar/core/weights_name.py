"""The name and the id of a set of model weights.

`weights.update_log` gives the names, and every update at run time makes a new one. A group's weights are in
`GroupLifecycle.weights`, a request's in `Entry.weights`, and those for new requests in `Journal.weights`.

A name says what a group was told to load. The *id* says what its ranks found in the files (`config.weight_files`). Two
groups with one name have different ids if the files were replaced between their loads. `core.weights_identity` has
both, and calls the id a fingerprint.
"""

from __future__ import annotations

from typing import NewType

#: KV that was computed with weights of one name is never used with others.
WeightsName = NewType("WeightsName", str)

#: of a group while its weights change
CHANGING = WeightsName("")
#: of the weights from the command line
AT_START = WeightsName("0")
#: of a group that has started with the files of an update, and may serve only after an update from disk or a peer copy
PRELOADED = WeightsName("preloaded")
#: of a group that was reset after an update that has failed, or whose name it has not heard
UNNAMED = WeightsName("unnamed")


def may_be_same(one_id: str, other_id: str) -> bool:
    """Whether nothing shows that the weights differ. An unknown id is empty, and a more exact one is longer."""
    return one_id.startswith(other_id) or other_id.startswith(one_id)
