"""The tier of a test, which its markers alone decide."""

from __future__ import annotations

import re
from dataclasses import dataclass

import pytest

#: marker -> tier. The first marker in this order that a test has decides. A test without any is in the default tier.
TIER_OF_MARKER = {"gpu": "gpu", "soak": "soak", "slow": "slow", "feature_kill": "default", "gate": "gate"}
TIERS = ("default", "gate", "slow")
_FILE_OF_A_LATER_TIER = re.compile(r"^pytestmark = .*pytest\.mark\.(gate|slow)\b", re.MULTILINE)


def may_have_default_tests(source: str) -> bool:
    """Decides from the text of a test file, which is much faster than importing it."""
    return "feature_kill" in source or not _FILE_OF_A_LATER_TIER.search(source)


@dataclass(frozen=True)
class TieredTest:
    node_id: str
    tier: str
    #: the row of the feature table for which this test is the default tier's real kill
    feature: str | None = None

    @classmethod
    def of(cls, item: pytest.Item) -> TieredTest:
        markers = {marker.name: marker for marker in item.iter_markers()}
        tier = next((tier for name, tier in TIER_OF_MARKER.items() if name in markers), "default")
        kill = markers.get("feature_kill") if tier == "default" else None
        return cls(item.nodeid, tier, kill.args[0] if kill else None)

    @property
    def file(self) -> str:
        return self.node_id.partition("::")[0]
