"""The record of one request that is to be cut. The client and the proxies write it, and `verdict` reads it."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from sglang_kevlar.verify.workers.cases import Case
from sglang_kevlar.verify.workers.output import Output


@dataclass
class Cut:
    worker: int
    #: what had passed the cut of the part under test
    prefix: str
    #: Whether the withheld event had more of that part. Token mode's events are not parsed yet, so they do not tell.
    had_more: bool


@dataclass
class Resume:
    """A generation request that the router sent after the cut."""

    worker: int
    #: The end of the prompt, as text. It remains token ids if the worker cannot detokenize them.
    prompt: str | list[int]
    output: Output


@dataclass
class Trial:
    case: Case
    #: what the client has received from the router
    received: Output
    is_forced_call: bool = False
    status: int = 0
    #: the router's mode for this request
    mode: str = ""
    #: whether the router has announced that a resume may need repeatable output
    is_unprotected: bool = False
    cut: Cut | None = None
    resumes: list[Resume] = field(default_factory=list)


def prompt_of(request: dict[str, Any]) -> str | list[int]:
    """The text or the token ids that a worker continues; empty if it begins a new turn."""
    prompt = request.get("input_ids") or request.get("prompt") or request.get("text")
    if not prompt and request.get("continue_final_message"):
        prompt = request["messages"][-1]["content"]
    return prompt or ""
