"""The self-checks of both kinds of probe. Probes ask for prompt logprobs, which clients' requests may never do."""

from __future__ import annotations

from collections.abc import Generator, Mapping
from typing import TYPE_CHECKING, Any

from sglang_kevlar.integrity.calibration import decode_difference, rescoring
from sglang_kevlar.integrity.candidates import CACHED_PROBE_TOKENS, Context
from sglang_kevlar.integrity.probe import Probe
from sglang_kevlar.integrity.scores import GROSS_DIFFERENCE, Scores, difference
from sglang_kevlar.integrity.sglang_probes import request_for
from sglang_kevlar.worker.interfaces import Check, CheckSteps, RankPlugin
from sglang_kevlar.worker.self_check import WrongResultError, new_rid, prompt_for, run_one

if TYPE_CHECKING:
    from sglang.srt.managers.scheduler import Scheduler

_DECODE_STEPS = 3


class ProbeChecks(RankPlugin):
    def start(self, scheduler: Scheduler) -> bool:
        self._scheduler = scheduler
        return True

    def self_checks(self) -> Mapping[str, Check]:
        return {"known-answer-audit": self._known_answer, "kv-audit": self._kv}

    def _known_answer(self) -> CheckSteps:
        prompt = prompt_for(self._scheduler)
        decoded = yield from _ask(Probe(Context(prompt), 0, _DECODE_STEPS))
        rescored = yield from _ask(rescoring(prompt, decoded))
        _compare(decode_difference(decoded, rescored), "decode and prefill")

    def _kv(self) -> CheckSteps:
        prompt = prompt_for(self._scheduler)
        context = Context(prompt + prompt[1 : 1 + CACHED_PROBE_TOKENS])
        fresh = yield from _ask(Probe(context, len(prompt), is_cached_afterwards=True))
        cached = yield from _ask(Probe(context, len(prompt)))
        _compare(difference(fresh, cached), "cached and recomputed KV")


def _ask(probe: Probe) -> Generator[list[Any], list[Any], Scores]:
    req = yield from run_one(request_for(new_rid(), probe))
    prompt = list(req.logprob.input_token_logprobs_val or ())[1:]
    output = [*zip(req.output_ids, req.logprob.output_token_logprobs_val or (), strict=False)][: probe.decode_steps]
    if len(prompt) != len(probe.context.tokens) - probe.scored_after - 1 or len(output) < probe.decode_steps:
        raise WrongResultError("the probe lacks logprobs")
    return Scores(prompt, output)


def _compare(found: float, what: str) -> None:
    if found > GROSS_DIFFERENCE:
        raise WrongResultError(f"the logprobs of {what} differ by {found:.2f} nats")
