"""A tiny model of each architecture matches transformers, and resumes exactly when its rank is killed."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from by_transformers import COMMON, make_model
from kevlar_testing.e2e.architectures import KNOWN, REMOTE
from kevlar_testing.e2e.cases import Answer
from kevlar_testing.e2e.family import NEW_TOKENS, reference
from kevlar_testing.e2e.resume_cases import prompt
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import through_a_kill
from kevlar_testing.e2e.token_requests import assert_same, flush, max_recomputed, request, run_all
from model_parts import copy_tokenizer, write_json

LENGTHS = (20, 90, 300, 600)
CONFIG = Path(__file__).with_name("programs") / "remote_code_config.py"
pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


def check_resumes_exactly(model: Path, *flags: str, env: dict[str, str] | None = None) -> list[Answer]:
    """Returns the responses."""
    with Server(model, model.with_name("log"), "--max-total-tokens", "8000", *flags, env=env) as server:
        cases = [request(prompt(length, length), 80) for length in LENGTHS]
        expected = run_all(server, cases)
        flush(server)
        answers, recomputed = through_a_kill(server, cases), max_recomputed(server)
    assert_same(expected, answers)
    moved = [answer.recomputed for answer in answers if answer.redirects]
    assert moved and max(moved) <= recomputed, moved
    return answers


@pytest.mark.parametrize("model_type", KNOWN)
def test_outputs_match_transformers_and_survive_a_kill(model_type: str, tmp_path: Path) -> None:
    from transformers.models.auto.configuration_auto import CONFIG_MAPPING

    fields: dict[str, Any] = {"num_hidden_layers": 2, **KNOWN[model_type]}
    model = tmp_path / "model"
    make_model(model, CONFIG_MAPPING[model_type](**(COMMON | fields)), fields, "float32", 0)
    answers = check_resumes_exactly(model)
    # The faster attention implementations lack the logit soft-capping that Gemma 2 needs.
    expected = reference(model, LENGTHS, attn_implementation="eager")
    assert [answer.token_ids[0][:NEW_TOKENS] for answer in answers] == [expected[length] for length in LENGTHS]


@pytest.mark.parametrize("architecture", REMOTE)
def test_models_with_a_custom_config_resume_exactly(architecture: str, tmp_path: Path) -> None:
    fields = REMOTE[architecture]
    model = tmp_path / "model"
    model.mkdir()
    names = {"architectures": [architecture], "auto_map": {"AutoConfig": "configuration.Config"}}
    common = {"num_hidden_layers": 2, "hidden_act": "silu", "rope_theta": 10000.0, "dtype": "float32"}
    write_json(model / "config.json", COMMON | common | fields | names)
    (model / "configuration.py").write_text(CONFIG.read_text().replace("MODEL_TYPE", fields["model_type"]))
    copy_tokenizer(model)
    weights = ("--load-format", "dummy", "--trust-remote-code")
    answers = check_resumes_exactly(model, *weights, env={"KEVLAR_TEST_BROKEN": "context_sensitive_dummy_weights"})
    assert all(len(set(answer.token_ids[0])) > 20 for answer in answers)
