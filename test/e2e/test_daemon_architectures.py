"""Which architectures give the same logits when their weights come from SGLang's weight cache daemons."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from by_transformers import COMMON, make_model
from kevlar_testing import warm
from kevlar_testing.e2e import daemon_on_cpu
from kevlar_testing.e2e.architectures import KNOWN
from kevlar_testing.e2e.cases import Answer
from kevlar_testing.e2e.logprobs import largest_difference, scored
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.weight_daemons import daemons_of
from sglang_kevlar.weights.daemons.support import EQUAL_ARCHITECTURES

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

FLAGS = ("--max-total-tokens", "2000", "--next-epoch", "off", "--shadow-memory", "0", "--audit-share", "0")
FIELDS = KNOWN | {"llama": {}, "qwen3_moe": {"num_experts": 4, "num_experts_per_tok": 2, "moe_intermediate_size": 64}}
#: One with MLA, and those of `BROKEN_ARCHITECTURES` of which this test can make a model.
FAILING = ("DeepseekV3ForCausalLM", "Ernie4_5_MoeForCausalLM", "Glm4MoeForCausalLM", "HYV3ForCausalLM")


def tiny_model(architecture: str, folder: Path) -> Path:
    from transformers.models.auto.configuration_auto import CONFIG_MAPPING
    from transformers.models.auto.modeling_auto import MODEL_FOR_CAUSAL_LM_MAPPING_NAMES

    (model_type,) = (name for name in FIELDS if MODEL_FOR_CAUSAL_LM_MAPPING_NAMES.get(name) == architecture)
    fields: dict[str, Any] = {"num_hidden_layers": 2, **FIELDS[model_type]}
    model = folder / "model"
    make_model(model, CONFIG_MAPPING[model_type](**(COMMON | fields)), fields, "float32", 0)
    assert json.loads((model / "config.json").read_text())["architectures"] == [architecture]
    return model


def with_daemons(model: Path) -> Server:
    env = {warm.BROKEN: "with_weight_daemons", daemon_on_cpu.FAULTS: str(model.parent)}
    return Server(model, model.with_name("daemons.log"), *FLAGS, "--weight-cache-mode", "daemon", groups=1, env=env)


def answers_of(server: Server) -> list[Answer]:
    """One at a time, so that the batches are equal too."""
    return [scored(length, new_tokens=12, seed=length).run(server.url) for length in (20, 150)]


@pytest.mark.parametrize("architecture", sorted(EQUAL_ARCHITECTURES))
def test_a_recommended_architecture_has_equal_logits_through_daemons(architecture: str, tmp_path: Path) -> None:
    model = tiny_model(architecture, tmp_path)
    with Server(model, tmp_path / "plain.log", *FLAGS, groups=1) as server:
        expected = answers_of(server)
    with with_daemons(model) as server:
        answers = answers_of(server)
        assert daemons_of(server) and server.group(0)["epoch"] == 1, server.log_end()
    assert largest_difference(expected, answers) == 0


@pytest.mark.parametrize("architecture", FAILING)
def test_a_refused_architecture_still_fails_with_daemons(architecture: str, tmp_path: Path) -> None:
    """When a release of SGLang makes this test fail, the architecture can move to the other list."""
    model = tiny_model(architecture, tmp_path)
    with pytest.raises(AssertionError, match="the server ended"), with_daemons(model):
        pass
    assert re.search("has no attribute 'dtype'|meta", model.with_name("daemons.log").read_text())
