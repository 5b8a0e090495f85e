"""Compares the known answer among external workers, and finds a worker that the others contradict.

The router cannot repair an external worker, and does not know when one has loaded other weights. So there is no
recorded answer: each round compares the workers that report the same weights. Nothing here imports SGLang.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Awaitable, Callable, Hashable, Mapping
from dataclasses import dataclass, replace
from typing import Any

from sglang_kevlar.core import clock
from sglang_kevlar.integrity import known_answer
from sglang_kevlar.integrity.kv_audit import Verdict
from sglang_kevlar.integrity.probe import InconclusiveError
from sglang_kevlar.integrity.report import IntegrityReport, Json
from sglang_kevlar.integrity.scores import HALF_FLOOR, HealthyLevel, Scores, difference, outliers
from sglang_kevlar.integrity.wrong_answers import WrongAnswer, WrongAnswers

ROUND_INTERVAL_S = 60.0
#: how many workers are asked at once
CONCURRENT_PROBES = 32

#: the probe as the body of SGLang's ``/generate``; logprobs from position 0 bypass the prefix cache
REQUEST = {
    "text": known_answer.PROMPT,
    "sampling_params": {"max_new_tokens": known_answer.DECODE_STEPS, "temperature": 0.0, "ignore_eos": True},
    "return_logprob": True,
    "logprob_start_len": 0,
    "log_metrics": False,
}


@dataclass(frozen=True)
class ExternalAnswer:
    scores: Scores
    #: equal for workers that report the same model, weight version and quantization
    weights: Hashable
    #: of the worker's connection
    epoch: int


#: one function for each worker that serves, which raises InconclusiveError
Workers = Callable[[], Mapping[int, Callable[[], Awaitable[ExternalAnswer]]]]


def scores_in(response: Any) -> Scores:
    """Parse the response to `REQUEST`. Raises InconclusiveError."""
    try:
        meta_info = response["meta_info"]
        # SGLang writes NaN as null.
        prompt = [float("nan" if each[0] is None else each[0]) for each in meta_info["input_token_logprobs"][1:]]
        output = [
            (int(each[1]), float("nan" if each[0] is None else each[0])) for each in meta_info["output_token_logprobs"]
        ]
    except (LookupError, TypeError, ValueError):
        prompt, output = [], []
    if not prompt:
        raise InconclusiveError("the response has no logprobs")
    return Scores(prompt, output)


class WorkerComparison:
    def __init__(self, workers: Workers, report: IntegrityReport, wrong: WrongAnswers) -> None:
        self._workers, self._report, self._wrong = workers, report, wrong
        self._level = HealthyLevel(HALF_FLOOR)
        self._lock, self._slots = asyncio.Lock(), asyncio.Semaphore(CONCURRENT_PROBES)

    async def run(self) -> None:
        while True:
            await asyncio.sleep(ROUND_INTERVAL_S)
            await self.audit_now()

    async def audit_now(self) -> list[Json]:
        async with self._lock:
            workers, began = self._workers(), clock.monotonic()
            rows: dict[int, Json] = {}
            epochs: dict[int, int] = {}
            by_weights: defaultdict[Hashable, dict[int, Scores]] = defaultdict(dict)
            for worker, answer in zip(workers, await asyncio.gather(*map(self._ask, workers.values())), strict=True):
                if isinstance(answer, str):
                    rows[worker] = self._report.inconclusive(worker, "known_answer", answer)
                else:
                    by_weights[answer.weights][worker] = answer.scores
                    epochs[worker] = answer.epoch
            for weights, answers in by_weights.items():
                wrong = outliers(answers, self._level.threshold)
                for worker in answers:
                    try:
                        verdict = await self._judge(worker, answers, wrong, weights, workers[worker])
                    except InconclusiveError as error:
                        rows[worker] = self._report.inconclusive(worker, "known_answer", str(error))
                    else:
                        rows[worker] = self._conclude(worker, epochs[worker], verdict, began)
            return [row for _, row in sorted(rows.items())]

    async def _ask(self, ask: Callable[[], Awaitable[ExternalAnswer]]) -> ExternalAnswer | str:
        try:
            async with self._slots:
                return await ask()
        except InconclusiveError as error:
            return str(error)

    async def _judge(
        self,
        worker: int,
        answers: Mapping[int, Scores],
        wrong: Mapping[int, float],
        weights: Hashable,
        ask: Callable[[], Awaitable[ExternalAnswer]],
    ) -> Verdict:
        """Raises InconclusiveError."""
        others = (scores for other, scores in answers.items() if other != worker and other not in wrong)
        if (reference := next(others, None)) is None:
            raise InconclusiveError("no other worker has the same weights")
        if worker not in wrong:
            found, threshold = difference(reference, answers[worker]), self._level.threshold
            if found > threshold:
                raise InconclusiveError(f"its answer differs from another worker's by {found:.3g}, without a majority")
            self._level.add(found)
            return Verdict(found, threshold)

        async def ask_again() -> Scores:
            if (answer := await ask()).weights != weights:
                raise InconclusiveError("its weights were updated during the audit")
            return answer.scores

        verdict = await known_answer.check(ask_again, reference, self._level)
        # The minority may have another type of GPU, and no calibration measures how differently that rounds.
        return replace(verdict, is_uncertain=verdict.is_corrupt and self._level.may_be_rounding(verdict.difference))

    def _conclude(self, worker: int, epoch: int, verdict: Verdict, began: float) -> Json:
        if verdict.is_corrupt:
            # No difference counts as gross: a trainer may be updating the workers in turn, without naming a version.
            self._wrong.on_wrong_answer(WrongAnswer(worker, epoch, verdict, began))
        else:
            self._wrong.on_right_answer(worker, epoch, began)
        return self._report.audited(worker, "known_answer", verdict)
