"""A model's own code runs only with --trust-remote-code, whichever SGLang release is installed."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace

import pytest
from sglang.srt import hf_transformers
from sglang.srt.configs.model_config import ModelImpl
from sglang.srt.model_loader import utils
from sglang.srt.runtime_context import get_context
from transformers import LlamaConfig, dynamic_module_utils

from sglang_kevlar.upstream import remote_code

pytestmark = pytest.mark.gate

OWN_CODE = """import pathlib

from transformers import LlamaModel

pathlib.Path({mark!r}).touch()


class Own(LlamaModel):
    pass
"""


@pytest.fixture
def mark(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The file that the model's code creates. The model's folder is its parent."""
    remote_code.guard()
    monkeypatch.setattr(dynamic_module_utils, "HF_MODULES_CACHE", str(tmp_path / "modules"))
    (tmp_path / "own.py").write_text(OWN_CODE.format(mark=str(tmp_path / "ran")))
    return tmp_path / "ran"


def fall_back(folder: Path, architecture: str, trusted: bool) -> list[str]:
    config = LlamaConfig(architectures=[architecture], auto_map={"AutoModel": "own.Own"})
    model = SimpleNamespace(hf_config=config, hf_text_config=config, model_path=str(folder), revision=None)
    vars(model).update(model_impl=ModelImpl.AUTO, trust_remote_code=trusted, is_generation=True, is_multimodal=False)
    with get_context().override_server_args(trust_remote_code=trusted):
        return utils.resolve_transformers_arch(model, [architecture])


@pytest.mark.parametrize("trusted", [False, True])
def test_a_model_that_transformers_knows_runs_its_own_code_only_if_trusted(mark: Path, trusted: bool) -> None:
    assert fall_back(mark.parent, "LlamaForCausalLM", trusted) == ["TransformersForCausalLM"]
    assert mark.exists() == trusted


def test_a_model_that_needs_its_own_code_is_refused_unless_trusted(mark: Path) -> None:
    with pytest.raises(ValueError, match=r"trust.remote.code"):
        fall_back(mark.parent, "OwnForCausalLM", trusted=False)
    assert not mark.exists()
    assert fall_back(mark.parent, "OwnForCausalLM", trusted=True) == ["TransformersForCausalLM"]


def test_a_processor_is_not_built_from_untrusted_code(mark: Path) -> None:
    build = hf_transformers.processor._build_processor_manually
    with pytest.raises(ValueError, match=r"trust.remote.code"):
        build(str(mark.parent), SimpleNamespace(auto_map={"AutoProcessor": "own.Own"}), False, None)
    assert not mark.exists()
