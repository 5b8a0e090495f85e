#!/usr/bin/env python3
"""One pod loses its rank, and cannot reload for a while. What do clients see, with SGLang's pods and with ours?

    python benchmark/extra/fleet.py [--quick] [--routers smg ours siblings both] [--faults kill crash]

smg: two SGLang servers stand behind one smg, and two of ours with --fleet on behind another.
ours: two of ours stand behind SGLang-Kevlar's router, once in each mode.
siblings: three SGLang servers, and three of ours with --siblings and a cluster key, stand behind smg and behind
HAProxy, beside one server with two local replicas. Each replica also runs two streams with long contexts.
both: the same three siblings stand behind smg and behind SGLang-Kevlar's router, so one fault hits the streams of both.

The routers of a run get the same requests at the same time, and no client retries. The engines are paced. It needs
haproxy, and smg in $KEVLAR_ROUTERS or in .venv/routers.
"""

from __future__ import annotations

import argparse
import contextlib
import itertools
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

sys.path.insert(0, str(Path(__file__).resolve().parents[1]))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "test"))

import report
from kevlar_testing.conformance.client import Answer, ask
from kevlar_testing.e2e.pods import (
    MODEL_NAME,
    KevlarPod,
    Pod,
    SglangPod,
    other_router,
    plain_haproxy,
    running_pods,
    running_siblings,
    wait_for_kv_holder,
)
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.token_requests import request, tokens, wait_linked
from kevlar_testing.waiting import eventually
from options import parse_with_quick
from servers import exit_on_sigterm, make_model
from sglang_cpu import pacing
from sglang_kevlar.config import keys

#: A decode step takes about 0.15 s, so that four ranks mostly sleep.
PACE = {pacing.VARIABLE: "slowdown=4,load_s=0.1"}
PATHS = ("/v1/chat/completions", "/v1/completions", "/generate")
OUTPUT_TOKENS = 50
#: A long stream outlasts the prefills of the others, and `LEAD_S`.
LONG_PROMPT_TOKENS, LONG_OUTPUT_TOKENS = 4096, 300
LONG_KIND = f"stream with {LONG_PROMPT_TOKENS:,} tokens of context"
#: Seconds of load before the fault, and after the reload may begin.
LEAD_S, TAIL_S = 12.0, 10.0
#: A token that was computed before the fault may arrive this much later.
IN_TRANSIT_S = 0.5
CLIENT_TIMEOUT_S = 300.0


@dataclass
class Request:
    number: int
    answer: Answer = field(default_factory=Answer)
    #: the monotonic time of each event of a stream
    events_at: list[float] = field(default_factory=list)

    @property
    def is_streamed(self) -> bool:
        return self.number % 4 < 2  # in pairs, because a router may alternate between the pods

    @property
    def has_failed(self) -> bool:
        return not self.answer.done or bool(self.answer.error)

    @property
    def text(self) -> str:
        return self.answer.choices[0].text

    def longest_wait_s(self, fault_at: float) -> float:
        """For the first event, between two events, or for a response that is not streamed."""
        times = [self.answer.started, *self.events_at, self.answer.ended]
        return max(after - before for before, after in itertools.pairwise(times))

    def kind(self, fault_at: float) -> str:
        if not self.is_streamed:
            return "not streamed"
        has_begun = bool(self.events_at) and self.events_at[0] < fault_at + IN_TRANSIT_S
        return "stream that had begun" if has_begun else "other stream"

    @property
    def path(self) -> str:
        return PATHS[self.number % len(PATHS)]

    def run(self, url: str) -> None:
        ask(url, self.path, self._body(), CLIENT_TIMEOUT_S, self._on_event, self.answer)

    def has_changed(self, url: str) -> bool:
        """Whether the request gets another text now, without a fault."""
        again = type(self)(self.number)
        again.run(url)
        if again.text != self.text:
            print(f"request {self.number}: {self.answer.approximate or 'not marked as approximate'}", file=sys.stderr)
        return again.text != self.text

    def _on_event(self, _: int) -> None:
        self.events_at.append(time.monotonic())

    def _body(self) -> dict[str, Any]:
        path = self.path
        prompt = f"{self.number * 7919 % 1000} is the number of this request. def main("
        body = {"model": MODEL_NAME, "stream": self.is_streamed}
        sampling = {"temperature": 0, "ignore_eos": True}
        if path == "/generate":
            return body | {"text": prompt, "sampling_params": sampling | {"max_new_tokens": OUTPUT_TOKENS}}
        asked = {"prompt": prompt} if path == "/v1/completions" else {"messages": [{"role": "user", "content": prompt}]}
        return body | asked | sampling | {"max_tokens": OUTPUT_TOKENS}


class LongStream(Request):
    path = "/generate"

    def longest_wait_s(self, fault_at: float) -> float:
        """Between two events, from the fault on. Earlier the stream has waited for the prefills of the others."""
        return max(after - before for before, after in itertools.pairwise(self.events_at) if after > fault_at)

    def kind(self, fault_at: float) -> str:
        return LONG_KIND

    def _body(self) -> dict[str, Any]:
        return request(tokens(LONG_PROMPT_TOKENS, self.number), LONG_OUTPUT_TOKENS, model=MODEL_NAME).body


class Deployment(NamedTuple):
    #: URLs, by the name in the table
    routers: dict[str, str]
    #: the pods that get the fault
    victims: list[Pod]
    #: how many `LongStream` each router gets
    long_streams: Mapping[str, int] = {}


#: A crash is an error in a forward pass, after which the GPU is unusable in that process.
FAULTS: dict[str, Callable[[Pod], None]] = {"kill": lambda pod: pod.kill_rank(), "crash": lambda pod: pod.crash_rank()}


class Load(threading.Thread):
    """Sends each router the same request at each interval."""

    def __init__(self, routers: dict[str, str], interval_s: float) -> None:
        super().__init__(daemon=True)
        self._routers, self._interval_s = routers, interval_s
        self._ends = threading.Event()
        self._clients: list[threading.Thread] = []
        self.requests: dict[str, list[Request]] = {name: [] for name in routers}

    def begin_long_streams(self, counts: Mapping[str, int]) -> None:
        """Returns when each has a token."""
        numbers = itertools.count()
        for name, count in counts.items():
            for _ in range(count):
                self._send(name, LongStream(next(numbers)))
        eventually(lambda: all(each.events_at for sent in self.requests.values() for each in sent), CLIENT_TIMEOUT_S)

    def _send(self, name: str, sent: Request) -> None:
        self.requests[name].append(sent)
        self._clients.append(threading.Thread(target=sent.run, args=(self._routers[name],), daemon=True))
        self._clients[-1].start()

    def run(self) -> None:
        for number in itertools.count():
            for name in self._routers:
                self._send(name, Request(number))
            if self._ends.wait(self._interval_s):
                return

    def finish(self) -> None:
        self._ends.set()
        for thread in [self, *self._clients]:
            thread.join()


def behind_smg(stack: contextlib.ExitStack, args: argparse.Namespace, folder: Path) -> Deployment:
    routers, victims = {}, []
    for name, kind in (("SGLang, smg", SglangPod), ("ours, smg", KevlarPod)):
        pods = stack.enter_context(running_pods(kind, 2, args.model, folder, env=PACE))
        smg = other_router("smg", [pod.url for pod in pods], folder / f"smg-{kind.__name__}", "--policy", args.policy)
        routers[name] = stack.enter_context(smg)
        victims.append(pods[0])
    return Deployment(routers, victims)


def behind_ours(stack: contextlib.ExitStack, args: argparse.Namespace, folder: Path) -> Deployment:
    pods = stack.enter_context(running_pods(KevlarPod, 2, args.model, folder, env=PACE))
    routers = {}
    for mode in ("relay", "token"):
        router = Server(None, folder / f"{mode}-router", "--router-mode", mode, behind=[pod.url for pod in pods])
        routers[f"ours, our router in {mode} mode"] = stack.enter_context(router).url
    return Deployment(routers, pods[:1])


def with_siblings(stack: contextlib.ExitStack, args: argparse.Namespace, folder: Path) -> Deployment:
    local = KevlarPod(args.model, folder / "local", env=PACE, groups=2)
    stack.callback(local.stop)
    env = {**PACE, keys.ENVIRONMENT: keys.generate()}
    siblings = stack.enter_context(running_siblings(3, args.model, folder, env=env))
    sglang = stack.enter_context(running_pods(SglangPod, 3, args.model, folder, env=PACE))
    wait_linked(local.server)
    for pod in siblings:
        wait_for_kv_holder(pod.server)
    routers = {}
    for name, pods in (("SGLang", sglang), ("siblings", siblings)):
        urls = [pod.url for pod in pods]
        # By default smg sends all prompts of token ids to one pod, which may not be the victim.
        smg = other_router("smg", urls, folder / f"smg-{name}", "--policy", "round_robin")
        routers[f"{name}, smg"] = stack.enter_context(smg)
        routers[f"{name}, HAProxy"] = stack.enter_context(plain_haproxy(urls))
    long_streams = dict.fromkeys(routers, 3)
    routers["two local replicas"], long_streams["two local replicas"] = local.url, 4
    return Deployment(routers, [sglang[0], siblings[0], local], long_streams)


def behind_both(stack: contextlib.ExitStack, args: argparse.Namespace, folder: Path) -> Deployment:
    env = {**PACE, keys.ENVIRONMENT: keys.generate()}
    siblings = stack.enter_context(running_siblings(3, args.model, folder, env=env))
    for pod in siblings:
        wait_for_kv_holder(pod.server)
    urls = [pod.url for pod in siblings]
    policy = ("--policy", "round_robin")  # so that the victim has a long stream of each router
    smg = stack.enter_context(other_router("smg", urls, folder / "smg", *policy))
    ours = stack.enter_context(Server(None, folder / "router", "--router-mode", "relay", *policy, behind=urls))
    routers = {"siblings, smg": smg, "siblings, our router": ours.url}
    return Deployment(routers, siblings[:1], dict.fromkeys(routers, 3))


DEPLOYMENTS = {"smg": behind_smg, "ours": behind_ours, "siblings": with_siblings, "both": behind_both}


def measure(args: argparse.Namespace, deployment: Deployment, fault: str) -> list[list[object]]:
    load = Load(deployment.routers, args.interval)
    load.begin_long_streams(deployment.long_streams)
    load.start()
    time.sleep(LEAD_S)
    with contextlib.ExitStack() as blocked:
        for pod in deployment.victims:
            blocked.enter_context(pod.faults.slow_restarts())
        fault_at = time.monotonic()
        for pod in deployment.victims:
            FAULTS[fault](pod)
        while time.monotonic() < fault_at + args.outage:
            time.sleep(0.1)
            for pod in deployment.victims:
                pod.restart_if_exited()
        assert all(pod.faults.restarts_waiting for pod in deployment.victims), "a reload was not blocked"
    time.sleep(TAIL_S)
    load.finish()
    for pod in deployment.victims:
        pod.wait_ready()
    with ThreadPoolExecutor(len(deployment.routers)) as threads:
        tables = threads.map(
            lambda name: rows_of(load.requests[name], deployment.routers[name], fault_at), load.requests
        )
        return [[fault, name, *row] for name, rows in zip(load.requests, tables, strict=True) for row in rows]


def rows_of(requests: list[Request], url: str, fault_at: float) -> list[list[object]]:
    requests = [each for each in requests if each.answer.ended > fault_at]
    with ThreadPoolExecutor(64) as threads:
        comparisons = threads.map(lambda each: not each.has_failed and each.has_changed(url), requests)
        changed_kinds = [each.kind(fault_at) for each in itertools.compress(requests, comparisons)]
    rows: list[list[object]] = []
    for kind in (LONG_KIND, "stream that had begun", "other stream", "not streamed"):
        of_kind = [each for each in requests if each.kind(fault_at) == kind]
        if not of_kind:
            continue
        complete = [each for each in of_kind if not each.has_failed]
        changed = changed_kinds.count(kind)
        longest = f"{max(each.longest_wait_s(fault_at) for each in complete):.2f}" if complete else "-"
        recomputed = " ".join(str(each.answer.recomputed) for each in complete if each.answer.recomputed) or "-"
        rows.append([kind, len(of_kind), len(of_kind) - len(complete), changed, longest, recomputed])
    return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--model", type=Path)
    parser.add_argument("--routers", nargs="+", choices=DEPLOYMENTS, default=list(DEPLOYMENTS))
    parser.add_argument("--faults", nargs="+", choices=FAULTS, default=list(FAULTS))
    parser.add_argument("--outage", type=float, default=90.0, help="seconds for which the reload is blocked")
    parser.add_argument("--interval", type=float, default=1.0, help="seconds between two requests to each router")
    parser.add_argument("--policy", default="cache_aware", help="of smg, in the run with two pods")
    parser.add_argument("--logs", type=Path, help="keep the servers' logs in this folder")
    args = parse_with_quick(parser, routers=["smg"], faults=["kill"], outage=30.0, interval=2.0)
    args.model = args.model or make_model()
    exit_on_sigterm()
    before, rows = report.machine(), []
    with tempfile.TemporaryDirectory() as temporary:
        for routers, fault in itertools.product(args.routers, args.faults):
            with contextlib.ExitStack() as stack:
                folder = Path(args.logs or temporary, f"{routers}-{fault}")
                rows += measure(args, DEPLOYMENTS[routers](stack, args, folder), fault)
    print(report.describe(before))
    head = ["fault", "pods, router", "request", "count", "failed", "changed", "longest wait, s", "recomputed"]
    print(report.markdown(head, rows))


if __name__ == "__main__":
    main()
