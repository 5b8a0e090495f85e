"""The self-check: before a worker group first reports ready, each optional feature runs once on its model and device.

A check is a generator that runs on every rank. It yields requests, and gets them back when SGLang's ordinary loop has
finished them, so it works with any parallelism. A wrong result switches the feature off at once. After any other
exception the ranks may be out of step, so the group restarts without the feature.
"""

from __future__ import annotations

import itertools
import logging
import math
from array import array
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any

from sglang.srt.managers.io_struct import TokenizedGenerateReqInput
from sglang.srt.runtime_context import get_parallel
from sglang.srt.sampling.sampling_params import SamplingParams

from sglang_kevlar.core import clock
from sglang_kevlar.core.feature_switches import Switch
from sglang_kevlar.worker.collectives import gather_from_ranks
from sglang_kevlar.worker.interfaces import Check, CheckSteps
from sglang_kevlar.worker.poison_bisect import nothing_sent
from sglang_kevlar.worker.switches import RankSwitches
from sglang_kevlar.worker.synthetic import synthetic_request

if TYPE_CHECKING:
    from sglang.srt.managers.schedule_batch import Req
    from sglang.srt.managers.scheduler import Scheduler

logger = logging.getLogger(__name__)

MIN_PROMPT_TOKENS = 64
#: Prose, because a real model's logprobs of random tokens depend much on rounding.
_TEXT = (
    "The night train to Lisbon stopped for forty minutes outside a village that none of us could find on the map. A "
    "guard walked along the track with a lamp, counted the wheels twice, and then asked whether anybody had seen his "
    "dog. My neighbour, who sold pumps for a living, offered him half an orange and a long story about the flood."
)
_numbers = itertools.count()


class WrongResultError(Exception):
    """Raise this only where no collective call follows before the next ``yield``: other ranks may not raise it."""


class CannotCheckError(Exception):
    """The model or its flags do not allow a check. The feature stays on, unless it is among `unproven_features`."""


class InconclusiveError(CannotCheckError):
    """The check has found no fault, but it might have missed one."""


class NoGainError(Exception):
    """The feature works, but is slower than doing without it."""


class UnavailableError(Exception):
    """The feature lacks something that it needs of this host."""


class NextStepReq:
    """The first rank has finished the requests of the current step."""


def encode(scheduler: Scheduler, text: str) -> list[int]:
    """Without a tokenizer, each byte is a token."""
    tokens = text.encode() if scheduler.tokenizer is None else scheduler.tokenizer.encode(text)
    return [token % scheduler.model_config.vocab_size for token in tokens]


def prompt_for(scheduler: Scheduler, tokens: int = MIN_PROMPT_TOKENS) -> array[int]:
    """At least so many tokens, in whole pages."""
    length = math.ceil(tokens / scheduler.page_size) * scheduler.page_size
    return array("q", itertools.islice(itertools.cycle(encode(scheduler, _TEXT)), length))


def new_rid() -> str:
    return f"self-check {next(_numbers)}"


def greedy(prompt: array[int], new_tokens: int, **sampling: Any) -> TokenizedGenerateReqInput:
    request = synthetic_request(TokenizedGenerateReqInput, new_rid(), prompt[:])
    request.sampling_params = SamplingParams(max_new_tokens=new_tokens, temperature=0.0, ignore_eos=True, **sampling)
    request.sampling_params.normalize(None)
    return request


def abort_message(req: Req) -> str | None:
    """None if the request has finished normally."""
    reason = req.finished_reason.to_json() if req.finished() else {"type": "abort"}
    return str(reason.get("message")) if reason["type"] == "abort" else None


def run_one(request: TokenizedGenerateReqInput) -> Generator[list[Any], list[Req], Req]:
    """Use with ``yield from``."""
    (req,) = yield [request]
    if (message := abort_message(req)) is not None:
        raise CannotCheckError(f"SGLang has aborted its request: {message}")
    return req


def can_check(scheduler: Scheduler) -> bool:
    """Whether the model generates from token ids alone, one after the other."""
    is_decoder = scheduler.is_generation and not scheduler.model_config.is_encoder_decoder
    return bool(is_decoder and scheduler.dllm_config is None and scheduler.server_args.disaggregation_mode == "null")


class SelfCheck:
    def __init__(
        self,
        scheduler: Scheduler,
        switches: RankSwitches,
        checks: Callable[[], Mapping[str, Check]],
        readiness_checks: Sequence[Check] = (),
    ) -> None:
        """``checks``: returns those that are still due, by feature. ``readiness_checks``: see `RankPlugin`."""
        self._readiness_checks = readiness_checks
        self._scheduler, self._switches, self._checks = scheduler, switches, checks
        self._steps = self._run()
        #: the requests of the current step; the scheduler adds each when it queues it
        self.reqs: list[Req] = []
        #: what is being checked; empty during a readiness check
        self.feature = ""

    def next_step(self) -> list[Any] | None:
        """A collective call. Returns the requests to dispatch, or None when all checks have ended."""
        if not all(gather_from_ranks(self._scheduler.is_fully_idle())):
            return []
        return next(self._steps, None)

    def close(self) -> None:
        self._steps.close()

    def _run(self) -> Generator[list[Any], None, None]:
        for check in self._readiness_checks:
            with self._unseen(), suppress(StopIteration):
                steps = check()
                requests = next(steps)
                while True:
                    self.reqs = []
                    yield requests
                    requests = steps.send(self.reqs)
        if self._checks():
            yield from self._check_features()
        else:
            self._scheduler.switch_off_unproven()

    @contextmanager
    def _unseen(self) -> Iterator[None]:
        """In this context, requests leave no trace in outputs, metrics or the log."""
        with nothing_sent(self._scheduler), self._scheduler.without_metrics(), ExitStack() as restore:
            restore.callback(logging.disable, logging.root.manager.disable)
            logging.disable(logging.INFO)
            yield

    def _check_features(self) -> Generator[list[Any], None, None]:
        began, due = clock.monotonic(), [*self._checks()]
        with self._unseen():
            # Until the guard is checked, it must not decide the outcome of another check.
            with self._switches.suspended("sampling-guard"):
                baseline = yield from self._check("self-check", self._baseline)
            while checks := self._checks():
                feature, check = next(iter(checks.items()))
                if baseline.reason:
                    self._switches.set(feature, baseline)
                else:
                    yield from self._check(feature, check)
        self._scheduler.switch_off_unproven()
        results = [f"{name} {each.reason or 'passed'}" for name, each in self._switches.switches.items() if name in due]
        if get_parallel().tp_rank == get_parallel().pp_rank == 0:
            logger.info("Self-check in %.1f s: %s.", clock.monotonic() - began, "; ".join(results))

    def _check(self, feature: str, check: Check) -> Generator[list[Any], None, Switch]:
        self.feature = feature
        self._switches.set(feature, Switch("checking", epoch=self._switches.epoch))
        steps, requests = check(), None
        while True:
            outcome = self._advance(steps, requests)
            if verdicts := [*filter(None, gather_from_ranks(outcome if isinstance(outcome, Switch) else None))]:
                break
            assert not isinstance(outcome, Switch)
            requests, self.reqs = outcome, []
            yield requests
        steps.close()
        self._scheduler.flush_cache(empty_cache=False)
        verdict = max(verdicts, key=lambda switch: (switch.is_off, switch.reason))
        self._scheduler.set_switches({feature: verdict})
        return verdict

    def _advance(self, steps: CheckSteps, requests: list[Any] | None) -> list[Any] | Switch:
        """The check's next requests, or this rank's verdict. ``requests``: those of the last step."""
        try:
            if requests is not None and len(self.reqs) != len(requests):
                raise CannotCheckError("SGLang has rejected its request")
            return next(steps) if requests is None else steps.send(self.reqs)
        except StopIteration:
            return Switch("on")
        except InconclusiveError as reason:
            return Switch("on", reason=f"was not proven: {reason}")
        except CannotCheckError as reason:
            return Switch("on", reason=f"was not checked, because {reason}")
        except NoGainError as reason:
            return Switch("off", "no gain", f"gains nothing: {reason}")
        except UnavailableError as reason:
            return Switch("off", "self-check", f"cannot work on this host: {reason}")
        except WrongResultError as reason:
            return Switch("off", "self-check", f"gave a wrong result: {reason}")

    def _baseline(self) -> CheckSteps:
        """Compiles the kernels, and shows that no feature is to blame if the model cannot run such requests at all."""
        plain, scored = (greedy(prompt_for(self._scheduler), tokens) for tokens in (2, 1))
        scored.return_logprob = True
        yield from run_one(plain)
        (req,) = yield [scored]
        if abort_message(req) is None and any(map(math.isnan, req.logprob.output_token_logprobs_val)):
            raise CannotCheckError("the weights give NaN logits")
