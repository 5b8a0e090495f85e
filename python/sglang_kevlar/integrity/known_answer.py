"""Tests weights and hardware: a fixed prompt, computed without any cache, must keep getting the same scores."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from sglang_kevlar.integrity.kv_audit import Verdict
from sglang_kevlar.integrity.scores import GROSS_DIFFERENCE, HealthyLevel, Scores, difference

#: Prose, numbers and code, with tokens that are hard to predict. The logprob of an obvious token stays near zero even
#: in a damaged model.
PROMPT = (
    "Marta repaired seventeen brass lanterns before the ferry left Trondheim, although her cousin insisted that "
    "copper corrodes slowly. In 1847 the harbour tax rose to 3.5 crowns. def area(radius): return math.pi * radius"
)
DECODE_STEPS = 8
#: how many more times a suspect answer is asked for
REPEATS = 2


@dataclass
class KnownAnswer:
    """The first answer of any group with one set of weights."""

    scores: Scores
    #: the groups that have given this answer
    witnesses: set[int] = field(default_factory=set)
    #: the answers of groups that contradict a single witness
    dissenters: dict[int, Scores] = field(default_factory=dict)

    def proves_wrong(self, group: int) -> bool:
        """Whether another answer is this group's fault. One group's word against another's proves nothing."""
        return group in self.witnesses or len(self.witnesses) > 1

    def dissent(self, group: int, answer: Scores, threshold: float) -> bool:
        """Note an answer that is not proven wrong. Returns True if it becomes the known one: two groups have given
        it."""
        agreeing = {other for other, scores in self.dissenters.items() if difference(scores, answer) <= threshold}
        if not agreeing - {group}:
            self.dissenters[group] = answer
            return False
        self.scores, self.witnesses, self.dissenters = answer, agreeing | {group}, {}
        return True

    @property
    def disputants(self) -> set[int]:
        """The groups that may be wrong, as long as there are `dissenters`."""
        return {*self.dissenters, *(self.witnesses if len(self.witnesses) < 2 else ())}

    def is_in_doubt_without(self, group: int) -> bool:
        """Whether others contradict the answer, and only this group vouches for it."""
        return bool(self.dissenters) and self.witnesses <= {group}


async def check(ask: Callable[[], Awaitable[Scores]], known: Scores, level: HealthyLevel) -> Verdict:
    """Ask for the answer, and again if it differs from the ``known`` one. Raises InconclusiveError."""
    answers: list[Scores] = []
    threshold = level.threshold
    for _ in range(1 + REPEATS):
        answers.append(await ask())
        if (found := difference(known, answers[-1])) <= threshold:
            level.add(found)
            return Verdict(found, threshold)
    found = min(difference(known, answer) for answer in answers)
    # Answers that differ as much from each other show that the deployment is not deterministic.
    control = min(difference(answers[0], answer) for answer in answers[1:])
    is_corrupt = found > max(threshold, GROSS_DIFFERENCE) or level.confirms(found, control)
    if not is_corrupt:
        level.add(found)
    return Verdict(found, threshold, is_corrupt)
