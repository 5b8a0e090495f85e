"""Names that other versions of SGLang-Kevlar, or environments that are already installed, hold as strings.

A refactoring may rename classes and move modules, but these strings have to keep working.
"""

from __future__ import annotations

import pkgutil
from collections.abc import Iterator

import pytest
from sglang.srt.managers.io_struct import BaseReq

from sglang_kevlar.features.messages import wire_types
from sglang_kevlar.observability import events
from sglang_kevlar.worker.messages import tag_of

#: Hosts of different versions send these to each other.
WIRE_TAGS = {
    *("ResumedGenerateReqInput", "StartedReqOutput", "RefusedReqOutput", "CloseSessionsReq", "SwitchFeaturesReq"),
    "QueueReportOutput",
    *("CopyKvEarlyReq", "CopiedKvOutput", "TransferKvReq", "ShadowPlanReq"),
    *("ServeWeightsReq", "ServeWeightsReqOutput", "FetchWeightsReq", "FetchWeightsReqOutput"),
}
#: Entry points and .pth files stay as they were installed when a checkout is updated.
INSTALLED_HOOKS = [
    "sglang_kevlar.__main__:main",
    "sglang_kevlar.upstream.command:serve_backend",
    "sglang_kevlar.upstream.command:replace",
    "sglang_kevlar.upstream.plugin:register",
    "sglang_kevlar.platform:activate",
    "sglang_cpu:activate",
    "sglang_cpu:register",
    "sglang_cpu.torchvision_shim:install_on_import",
]


def subclasses(kind: type) -> Iterator[type]:
    for each in kind.__subclasses__():
        yield each
        yield from subclasses(each)


def test_messages_keep_their_wire_tags():
    wire_types()  # imports the messages of features
    ours = [kind for kind in subclasses(BaseReq) if kind.__module__.startswith("sglang_kevlar.")]
    assert {tag_of(kind) for kind in ours} == WIRE_TAGS


def test_a_renamed_message_is_known_by_its_tag():
    class Renamed(BaseReq, tag="Original"):
        pass

    assert tag_of(Renamed) == "Original"


@pytest.mark.parametrize("name", INSTALLED_HOOKS)
def test_installed_hooks_can_be_called(name):
    assert callable(pkgutil.resolve_name(name))


def test_events_keep_their_logger():
    assert events.logger.name == "sglang_kevlar.events"
