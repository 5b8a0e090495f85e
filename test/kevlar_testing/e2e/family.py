"""Each model family must generate what transformers does, and resume exactly where another group stopped."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from kevlar_testing.e2e.resume_cases import Case, check_resumes, prompt
from kevlar_testing.e2e.resume_engine import Request, ResumeEngine

NEW_TOKENS = 24
#: around chunk and page boundaries, and longer than the window
LENGTHS = (1, 15, 33, 64, 300)


def engine_of(model: Path, port: int, **arguments: Any) -> ResumeEngine:
    arguments = {"max_total_tokens": 4000, "log_level": "error"} | arguments
    return ResumeEngine(model_path=str(model), dtype="float32", device="cpu", port=port, **arguments)


def greedy(ids: list[int], **extra: Any) -> Request:
    return Request(ids, {"temperature": 0.0, "max_new_tokens": NEW_TOKENS, "ignore_eos": True}, extra)


def reference(model_path: Path, lengths: tuple[int, ...] = LENGTHS, **options: Any) -> dict[int, list[int]]:
    """What transformers generates for a prompt of each length. ``options``: for the model."""
    import torch
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(model_path, dtype=torch.float32, **options)
    answers = {}
    for length in lengths:
        ids = torch.tensor([prompt(length, length)])
        more = {"max_new_tokens": NEW_TOKENS, "min_new_tokens": NEW_TOKENS, "do_sample": False, "pad_token_id": 0}
        output = model.generate(ids, attention_mask=torch.ones_like(ids), **more)
        answers[length] = output[0, length:].tolist()
    return answers


def check_answers(engine: ResumeEngine, expected: dict[int, list[int]]) -> None:
    """Check the outputs of a single request, of a batch, and with a cached prefix."""
    requests = [greedy(prompt(length, length)) for length in expected]
    alone = engine.run(requests[-1:])
    together = engine.run(requests)
    assert {n: answer["output_ids"] for n, answer in zip(expected, together, strict=True)} == expected
    assert alone[0]["output_ids"] == together[-1]["output_ids"]


def check_resumes_exactly(engine: ResumeEngine) -> None:
    """Requests that were cut off anywhere get the rest of their response, with an empty cache and with a full one."""
    tested = [
        Case(f"prompt of {length}", greedy(prompt(length + 1, length), return_logprob=True)) for length in LENGTHS
    ]
    tested.append(Case("penalties", Request(prompt(9, 90), {"temperature": 0.0, "frequency_penalty": 0.7}, {})))
    check_resumes(engine, tested, before_resume=engine.forget)
    check_resumes(engine, tested, cuts_of=lambda length: [length // 2])
