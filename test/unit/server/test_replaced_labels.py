"""After an update of a replica with replaced weights, only the tokens of those weights have their label."""

from __future__ import annotations

from types import SimpleNamespace

import pytest

from kevlar_testing.fakes.lifecycles import lifecycle
from sglang_cpu import torchvision_shim

torchvision_shim.install()

from sglang_kevlar.server.output_mixin import OutputMixin  # noqa: E402

REPLACED = "1+replaced-0a1b2c3d"


@pytest.mark.parametrize("first", [REPLACED, "1"], ids=["began on that replica", "began on another one"])
def test_response_that_spans_the_update_names_the_weights_on_which_it_began(first: str) -> None:
    manager = SimpleNamespace(failover=SimpleNamespace(groups=SimpleNamespace(replaced_labels={0: REPLACED})))
    spans = [{"version": "1"}, {"version": "2"}]
    OutputMixin._relabel(manager, lifecycle(0, 1, "serving"), ((0, first), (5, "2")), {"weight_versions": spans})
    assert [span["version"] for span in spans] == [first, "2"]
