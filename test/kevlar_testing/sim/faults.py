"""All randomness of a simulated world: derived from one seed, reseeded at each step, with a log of every fault.

Each step has its own random numbers, and whether an event happens depends only on its name, so omitting some events
changes little else in a run. That lets a failing run shrink (`shrink.py`): ``only`` names the subset of the failing
run's events that may happen.
"""

from __future__ import annotations

import random
import zlib
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

#: Factors on the rate of a fault kind, sampled per kind and seed. A world in which everything fails all the time never
#: reaches the states that only some kinds of faults lead to.
RATE_FACTORS = (0.0, 0.2, 1.0, 1.0, 1.0, 3.0)
#: rate factors by fault kind, which a test sets in place of `RATE_FACTORS` to trigger a planted bug sooner
RATE_OVERRIDES: dict[str, float] = {}
#: The range of each random number. It is a prime, so that all bits of a hash count.
DRAWS = (1 << 30) - 35


class Codes(dict[str, int]):
    """A number for each kind, the same in every process."""

    def __missing__(self, kind: str) -> int:
        code = self[kind] = zlib.crc32(kind.encode())
        return code


class FaultRates(dict[str, float]):
    """The rate factor of each fault kind, sampled at first use."""

    def __init__(self, seed: int) -> None:
        self._seed = seed

    def __missing__(self, kind: str) -> float:
        drawn = random.Random(f"{self._seed} {kind}").choice(RATE_FACTORS)
        factor = self[kind] = RATE_OVERRIDES.get(kind, drawn)
        return factor


class Faults:
    def __init__(self, seed: int, only: frozenset[str] | None = None) -> None:
        self.seed = seed
        self.only = only
        self.random = random.Random(seed)
        self.step = 0
        #: whether fault injection has stopped
        self.over = False
        #: injected faults, by kind
        self.counts: Counter[str] = Counter()
        #: names of everything that happened, faults and other events
        self.happened: list[str] = []
        self.rates = FaultRates(seed)
        self._codes = Codes()
        #: how often each kind was sampled in this step
        self._asked: dict[str, int] = {}
        self._step_hash = hash((seed, 0))

    def next_step(self) -> None:
        self.step += 1
        self._asked.clear()
        self._step_hash = hash((self.seed, self.step))
        self.random.seed((self.seed << 24) + self.step)

    def chance(self, probability: float) -> bool:
        """A random choice that is not a fault."""
        return self.random.random() < probability

    def should_inject(self, kind: str, probability: float) -> bool:
        """Whether to inject a fault. Call this only where the fault takes effect, because the fault is counted."""
        if self.over or not self._happens(kind, probability * self.rates[kind]):
            return False
        self.counts[kind] += 1
        return True

    def event(self, kind: str, probability: float) -> bool:
        """Like `strike`, for events that are not faults and are not counted, such as load."""
        return not self.over and self._happens(kind, probability)

    def _happens(self, kind: str, probability: float) -> bool:
        number = self._asked[kind] = self._asked.get(kind, 0) + 1
        # Python's hash of numbers is the same in every process; its hash of strings is not.
        if hash((self._step_hash, self._codes[kind], number)) % DRAWS >= probability * DRAWS:
            return False
        name = f"{self.step}:{kind}:{number}"
        if self.only is not None and name not in self.only:
            return False
        self.happened.append(name)
        return True


@contextmanager
def known(world: Any) -> Iterator[None]:
    """Add the seed and step to any error, and attach the world as its ``world`` attribute."""
    try:
        yield
    except BaseException as error:
        error.add_note(f"seed {world.faults.seed}, step {world.faults.step}")
        error.world = world  # type: ignore[attr-defined]
        raise


def play(world: Any, steps: int) -> Any:
    """Run ``steps`` steps, then stop the faults and check recovery. Errors are annotated by `known`."""
    with known(world):
        for _ in range(steps):
            world.step()
        world.quiet()
    return world
