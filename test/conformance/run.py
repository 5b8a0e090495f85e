#!/usr/bin/env python3
"""Test which requests survive a worker crash: run each feature as a baseline, then with a fault during generation.

    python test/conformance/run.py --url http://127.0.0.1:30000 \\
        --fault 'python test/conformance/kill_busiest.py' --recover 'python test/conformance/wait_whole.py'

This is a black-box test over HTTP, for any server with SGLang's API. ``--fault`` is run once the request has ``--at``
tokens or, for a non-streaming request, after a fraction of its baseline latency. The command must return when the
worker that runs the request has exited, and fail if there is no such worker. ``--recover`` must return when the server
has fully recovered. Both commands get these environment variables:

    KEVLAR_FAULT_URL        the server
    KEVLAR_FAULT_FEATURE    such as "/generate stream: greedy"
    KEVLAR_FAULT_REQUESTS   how many requests are running; with more than one, the command has to fail if they are
                            not all on the worker that it kills

A fault that failed, or came after the end of its request, is repeated for that request alone, earlier each time.
``--together`` saves time, because most of a run is spent waiting for workers to restart. ``--once`` saves more if the
server's outputs do not depend on the rest of the batch, and ``--mixed`` if all requests run on the same worker.
"""

from __future__ import annotations

import argparse
import collections
import itertools
import json
import os
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))

from kevlar_testing.conformance.client import Answer, ask, send_always
from kevlar_testing.conformance.features import TOKENS, Feature, features, learn, selected
from kevlar_testing.conformance.verdict import Verdict, first_difference, judge, judge_non_repeatable, unusable

ATTEMPTS = 4
COMMAND_TIMEOUT = 600.0
#: The latest time of a fault, as a fraction of the baseline latency (for a stream, measured from its first event).
#: A non-streaming request always gets its fault at this time.
LATEST = 0.4


@dataclass
class Result:
    """A row of the table, and the responses that it is based on."""

    feature: Feature
    verdict: Verdict
    detail: str
    undisturbed: Answer
    disturbed: Answer | None = None

    def summary(self) -> dict[str, Any]:
        """For the JSON file."""
        answers = {"undisturbed": asdict(self.undisturbed), "disturbed": self.disturbed and asdict(self.disturbed)}
        row = {"feature": self.feature.name, "endpoint": self.feature.endpoint, "stream": self.feature.stream}
        return row | {"verdict": str(self.verdict), "detail": self.detail, **answers}


@dataclass
class Expected:
    #: the baseline response, with the request running alone
    answer: Answer
    #: the baseline response, with the request running alongside the requests that share its fault
    together: Answer
    #: how the two baselines differ; if they do, a failover cannot be required to be exact
    instability: str | None


def instability(alone: Answer, together: Answer) -> str | None:
    """How the two baselines differ. One that failed says nothing about the engine, and so excuses no difference."""
    return None if unusable(together) else first_difference(alone, together)


class Fault:
    """Runs the fault command in a thread, once every stream has enough tokens or ``seconds`` after all have begun.

    A stream that is far ahead of the others triggers the fault early, so that it does not finish first.
    """

    def __init__(self, command: str, environment: dict[str, str], seconds: float) -> None:
        self._command, self._environment, self._seconds = command, environment, seconds
        self._lock = threading.Lock()
        self._waited_for = self._to_begin = 0
        self._begun, self._due = threading.Event(), threading.Event()
        self._thread = threading.Thread(target=self._run)
        self.ended = 0.0
        self.failed = ""

    def after(self, tokens: int) -> Callable[[int], None]:
        """Delay the fault until one more stream has ``tokens`` tokens. Return that stream's event callback."""
        self._waited_for += 1
        self._to_begin += 1
        begun = reached = False

        def on_event(events: int) -> None:
            nonlocal begun, reached
            if events and not begun:
                begun = True
                with self._lock:
                    self._to_begin -= 1
                    if not self._to_begin:
                        self._begun.set()
            if events >= 3 * tokens:
                self._now()
            if events < tokens or reached:
                return
            reached = True
            with self._lock:
                self._waited_for -= 1
                if not self._waited_for:
                    self._now()

        return on_event

    def start(self) -> None:
        self._thread.start()

    def join(self) -> None:
        self._now()
        self._thread.join()

    def _now(self) -> None:
        self._due.set()
        self._begun.set()

    def _run(self) -> None:
        if self._to_begin:
            self._begun.wait()
        self._due.wait(self._seconds)
        self.failed = shell(self._command, self._environment)
        self.ended = time.monotonic()


def shell(command: str, environment: dict[str, str]) -> str:
    """Run a shell command. Return a description of its failure, or an empty string on success."""
    try:
        done = subprocess.run(
            command,
            shell=True,
            env=os.environ | environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT,
        )
    except subprocess.TimeoutExpired:
        return "the command does not end"
    output = " ".join(done.stdout.split())
    return f"status {done.returncode}: {output[-300:]}" if done.returncode else ""


class Suite:
    """``together``: the maximum number of requests that share a fault. ``once``: these requests get only one baseline
    run, as a batch. ``mixed``: any requests can share a fault, not only similar ones. ``repeatable``: the
    engine generates the same output twice, so that a response can be compared with its baseline."""

    def __init__(
        self,
        url: str,
        fault: str,
        recover: str | None,
        at: int,
        hang: float,
        together: int = 1,
        once: bool = False,
        mixed: bool = False,
        repeatable: bool = True,
    ) -> None:
        self._url, self._fault, self._recover, self._once, self._mixed = url, fault, recover, once, mixed
        self._at, self._hang, self._together, self._repeatable = at, hang, together, repeatable

    def run(self, listed: list[Feature]) -> Iterator[Result]:
        """All baselines run first, because a server is not failure-free while one of its workers restarts."""
        self.recover()
        groups = list(rounds(listed, self._together, self._mixed))
        expected: dict[str, Expected] = {}
        for group in groups:
            expected |= self._baseline(group)
        for group in groups:
            served = [f for f in group if unusable(expected[f.id].answer) is None]
            yield from (unsupported(f, expected[f.id].answer) for f in group if f not in served)
            results = self._round(served, expected) if len(served) > 1 else []
            alone = [f for f in served if f.id not in {r.feature.id for r in results if r.verdict != Verdict.NOT_HIT}]
            yield from (result for result in results if result.feature not in alone)
            for feature in alone:
                yield self._alone(feature, expected)

    def _baseline(self, group: list[Feature]) -> dict[str, Expected]:
        asked = [] if self._once else group
        alone = [ask(self._url, feature.endpoint, feature.body, self._hang) for feature in asked]
        # A request that does not stream is silent while it shares its worker with all the others.
        hang = self._hang + 3 * sum(answer.seconds for answer in alone)
        together = self._ask_together(group, [hang] * len(group), [lambda events: None] * len(group))
        return {
            feature.id: Expected(one, other, instability(one, other) if feature.exact else None)
            for feature, one, other in zip(group, alone or together, together, strict=True)
        }

    def _ask_together(
        self, group: list[Feature], hangs: list[float], listeners: list[Callable[[int], None]]
    ) -> list[Answer]:
        with ThreadPoolExecutor(len(group)) as pool:
            asked = [
                pool.submit(ask, self._url, feature.endpoint, feature.body, hang, listener)
                for feature, hang, listener in zip(group, hangs, listeners, strict=True)
            ]
            return [one.result() for one in asked]

    def _alone(self, feature: Feature, expected: dict[str, Expected]) -> Result:
        """Run the feature alone until a fault hits it, injecting the fault earlier on each attempt."""
        for attempt in range(ATTEMPTS):
            (result,) = self._round([feature], expected, attempt)
            if result.verdict != Verdict.NOT_HIT:
                break
        return result

    def _round(self, group: list[Feature], expected: dict[str, Expected], attempt: int = 0) -> list[Result]:
        """Inject one fault while all requests of ``group`` are generating."""
        self.recover()
        wanted = [expected[feature.id] for feature in group]
        undisturbed = [one.answer if len(group) == 1 else one.together for one in wanted]
        environment = {
            "KEVLAR_FAULT_URL": self._url,
            "KEVLAR_FAULT_FEATURE": ", ".join(feature.id for feature in group),
            "KEVLAR_FAULT_REQUESTS": str(len(group)),
        }
        generating = min(one.ended - (one.first_event or one.started) for one in undisturbed)
        fault = Fault(self._fault, environment, generating * LATEST / 2**attempt)
        at = max(1, self._at >> attempt)
        listeners = [fault.after(at) if one.events > 1 else lambda events: None for one in undisturbed]
        # A request that does not stream is silent until its end, and may be run again from its beginning.
        hangs = [self._hang + (0 if f.stream else 3 * one.seconds) for f, one in zip(group, undisturbed, strict=True)]
        fault.start()
        answers = self._ask_together(group, hangs, listeners)
        fault.join()
        return [self._judged(f, one, a, fault) for f, one, a in zip(group, wanted, answers, strict=True)]

    def _judged(self, feature: Feature, expected: Expected, answer: Answer, fault: Fault) -> Result:
        missed = fault.failed or ("it ended before the fault" if answer.ended < fault.ended else "")
        if expected.answer.events > 1 and answer.first_event > fault.ended:
            missed = missed or "it began after the fault"
        if missed and not _went_wrong(answer):
            return Result(feature, Verdict.NOT_HIT, missed, expected.answer, answer)
        if not self._repeatable:
            judgement = judge_non_repeatable(expected.answer, answer, feature.form)
            return Result(feature, judgement.verdict, judgement.detail, expected.answer, answer)
        judgement = judge(expected.answer, answer, feature.exact and expected.instability is None)
        note = f"two undisturbed answers differ: {expected.instability}" if expected.instability else ""
        detail = "; ".join(part for part in (judgement.detail, note) if part)
        return Result(feature, judgement.verdict, detail, expected.answer, answer)

    def recover(self) -> None:
        if self._recover and (failed := shell(self._recover, {"KEVLAR_FAULT_URL": self._url})):
            raise RuntimeError(f"the server did not recover: {failed}")


def rounds(listed: list[Feature], together: int, mixed: bool = False) -> Iterator[list[Feature]]:
    """Yield batches of at most ``together`` requests that share a prompt prefix, and so probably a worker."""

    def alike(feature: Feature) -> tuple[object, ...]:
        return () if mixed else (feature.endpoint, feature.stream, feature.body.get("lora_path"))

    for _, group in itertools.groupby(listed, alike):
        left = list(group)
        while left:
            yield left[:together]
            del left[:together]


def unsupported(feature: Feature, undisturbed: Answer) -> Result:
    return Result(feature, Verdict.UNSUPPORTED, unusable(undisturbed) or "", undisturbed)


def _went_wrong(answer: Answer) -> bool:
    """A request that failed was hit by the fault, whatever the fault command reports."""
    return bool(answer.error or answer.broken or answer.hung or not answer.done)


def rows(results: list[dict[str, Any]]) -> list[list[str]]:
    how = {True: "stream", False: "whole"}
    return [[r["endpoint"], how[r["stream"]], r["feature"], r["verdict"], r["detail"][:160]] for r in results]


def table(head: list[str], body: list[list[str]]) -> str:
    """Render a Markdown table."""
    lines = [head, ["---"] * len(head), *([cell.replace("|", "\\|") for cell in row] for row in body)]
    return "\n".join("| " + " | ".join(line) + " |" for line in lines)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--url", required=True)
    parser.add_argument("--fault", required=True, help="shell command that kills the busiest worker")
    parser.add_argument("--recover", help="shell command that returns when the server is whole again")
    parser.add_argument("--at", type=int, default=40, help="tokens after which the fault is injected")
    parser.add_argument("--together", type=int, default=1, help="requests that share a fault; see above")
    parser.add_argument("--once", action="store_true", help="one undisturbed run; see above")
    parser.add_argument("--mixed", action="store_true", help="any requests share a fault; see above")
    parser.add_argument(
        "--non-repeatable", action="store_true", help="as on a GPU: responses must be valid, and may differ"
    )
    parser.add_argument("--tokens", type=int, default=TOKENS, help="of most answers (%(default)s)")
    parser.add_argument("--hang", type=float, default=60.0, help="seconds of silence that count as hung")
    parser.add_argument("--features", nargs="*", default=[], help="only those whose name contains one of these")
    parser.add_argument("--lora", help="name of an adapter that the server has loaded")
    parser.add_argument("--image", metavar="TEXT", help="with images too, for each of which this is in a prompt")
    parser.add_argument("--eos-id", type=int, default=2, help="the model's end-of-sequence token")
    parser.add_argument(
        "--header", metavar="'NAME: VALUE'", help="for all requests, such as one that keeps them together"
    )
    parser.add_argument("--json", type=Path, help="write everything there")
    parser.add_argument("--markdown", action="store_true", help="print the table as Markdown")
    args = parser.parse_args()

    if args.header:
        send_always(args.header)
    how = (args.together, args.once, args.mixed, not args.non_repeatable)
    suite = Suite(args.url.rstrip("/"), args.fault, args.recover, args.at, args.hang, *how)
    suite.recover()
    facts = learn(args.url, args.hang, args.eos_id, args.lora, args.image, args.tokens)
    listed = selected(features(facts), args.features)
    results = []
    for result in suite.run(listed):
        print(f"{result.feature.id:70} {result.verdict}  {result.detail[:200]}", file=sys.stderr, flush=True)
        results.append(result.summary())
        if args.json:
            args.json.write_text(json.dumps(results, indent=1))
    suite.recover()
    if args.markdown:
        print(table(["endpoint", "answer", "feature", "verdict", "detail"], rows(results)))
    else:
        for row in rows(results):
            print(f"{row[0]:22}{row[1]:8}{row[2]:44}{row[3]:30}{row[4]}")
    counts = collections.Counter(result["verdict"] for result in results)
    print("\n" + ", ".join(f"{verdict}: {counts[verdict]}" for verdict in Verdict if counts[verdict]))
    good = (Verdict.EXACT, Verdict.KEPT, Verdict.APPROXIMATE, Verdict.UNSUPPORTED)
    return 0 if all(result["verdict"] in good for result in results) else 1


if __name__ == "__main__":
    sys.exit(main())
