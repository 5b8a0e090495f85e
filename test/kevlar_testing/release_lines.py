"""For tests of something that only one SGLang release line has."""

from __future__ import annotations

import importlib
from typing import Any

import pytest

from kevlar_testing.plugins.tiers import NOT_APPLICABLE
from sglang_kevlar.upstream.releases import line_of, tested_version

#: the adapter of the installed SGLang, such as ``v1_0``
LINE = line_of(tested_version())
IS_0_5 = LINE == "v0_5"
IS_BEFORE_1_0_2 = IS_0_5 or tested_version() == "1.0.1"


def only_on(line: str, reason: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(line != LINE, reason=NOT_APPLICABLE + reason)


def needs_1_0_2(reason: str) -> pytest.MarkDecorator:
    return pytest.mark.skipif(IS_BEFORE_1_0_2, reason=NOT_APPLICABLE + reason)


needs_checkpoints = only_on("v1_0", "sliding windows and recurrent states are replicated from SGLang 1.0 on")


def skip_module_unless(line: str, reason: str) -> None:
    """For a file that imports what the other lines lack."""
    if line != LINE:
        pytest.skip(NOT_APPLICABLE + reason, allow_module_level=True)


#: names that tests use and that SGLang 1.0 has moved: the module below ``sglang`` in 0.5, and in 1.0
_MOVED = {
    "FINISH_LENGTH": ("srt.managers.schedule_batch", "srt.managers.req_types"),
    "MultimodalDataItem": ("srt.managers.schedule_batch", "srt.managers.req_types"),
    "MultimodalProcessorOutput": ("srt.managers.schedule_batch", "srt.managers.req_types"),
    "get_tokenizer": ("srt.utils.hf_transformers_utils", "srt.hf_transformers.tokenizer"),
    "load_audio": ("srt.utils", "srt.multimodal.media_io"),
    "load_image": ("srt.utils", "srt.multimodal.media_io"),
}


def from_sglang(name: str) -> Any:
    """Import a name from where the installed SGLang has it."""
    return getattr(importlib.import_module(f"sglang.{_MOVED[name][not IS_0_5]}"), name)
