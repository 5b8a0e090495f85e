"""Runs the systems one after the other with the same requests, and fills in the report."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import itertools
import json
import random
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from pathlib import Path
from statistics import median
from typing import Any

import aiohttp
import msgspec
import psutil
from prometheus_client.parser import text_string_to_metric_families

from sglang_kevlar.chaos import repeatability
from sglang_kevlar.chaos.client import client_session
from sglang_kevlar.chaos.load import reference
from sglang_kevlar.chaos.processes import InjectionError, NotLocalError, Processes
from sglang_kevlar.chaos.verdict import stale_shared_memory
from sglang_kevlar.config import cli
from sglang_kevlar.verify.load import timeline
from sglang_kevlar.verify.load.driver import run_in_batches, run_load
from sglang_kevlar.verify.load.retrying_client import RequestRecord, RequestSpec
from sglang_kevlar.verify.load.workload import Workload, shared_prefix_workload
from sglang_kevlar.verify.server import duration, scoring, shared_memory
from sglang_kevlar.verify.server.progress import Progress
from sglang_kevlar.verify.server.results import Audit, Failover, Feature, Report, Round, Run, Trial
from sglang_kevlar.verify.server.scoring import CheckedStream, failure_of, result_of
from sglang_kevlar.verify.systems import BalancedSglang, Deployment, Kevlar, System

#: The load around a fault, as a share of the failure-free throughput. One of two replicas can carry it.
LOAD_SHARE = 0.4
MIN_ROUNDS, MAX_ROUNDS = 2, 20
#: of one trial
MIN_REQUESTS, MAX_REQUESTS = 4, 2000
#: A fault that hits no request shows nothing, and is repeated.
FAULT_ATTEMPTS = 3
MAX_SCORED_RESPONSES = 32
#: A replica must be back after this long, plus its hang deadline and twice the time of its first start.
RECOVERY_MARGIN_S = 180.0
_ERRORS = (RuntimeError, OSError, ValueError, aiohttp.ClientError, InjectionError, NotLocalError)


class Experiment:
    def __init__(self, deployment: Deployment, report: Report, progress: Progress) -> None:
        self._deployment, self._report, self._load, self._progress = deployment, report, report.load, progress
        self._timeout_s = deployment.start_timeout_s
        kevlar, tokens = cli.split_args(deployment.flags)[0], self._load.batch * self._load.input_len
        self._hang_deadline_s = kevlar.hang_timeout + kevlar.hang_per_ktoken * tokens / 1000
        self._known_shm: set[Path] = set()

    def fill_caches(self) -> None:
        """Otherwise the baseline's start alone would include the download, cold files and the compilation."""
        (log_dir := self._deployment.log_dir / "first-start").mkdir(exist_ok=True)
        run = Run("SGLang once, to download the model and compile its kernels")
        with contextlib.ExitStack() as servers, self._recording_errors(self._report.baseline):
            self._start(BalancedSglang(dataclasses.replace(self._deployment, log_dir=log_dir)), run, servers)
        self._report.first_start_s = run.start_s

    def run_baseline(self, schedule: duration.Schedule) -> None:
        """This precedes SGLang-Kevlar, because it sets the load and the standard for responses."""
        run = self._report.baseline
        with contextlib.ExitStack() as servers, self._recording_errors(run):
            self._start(system := BalancedSglang(self._deployment), run, servers)
            remaining = duration.in_words(schedule.remaining_s(run.start_s or 0.0))
            self._progress.say(f"A start takes {run.start_s:.0f} s, so the rest takes about {remaining}.")
            self._progress.begin("comparing two failure-free runs")
            self._report.disagreement = asyncio.run(self._disagreement(system.next_url()))
            records = self._time_rounds(system, run)
            self._report.healthy_deviation = asyncio.run(self._deviation(system, records))
            capacity = median(each.tokens_per_s for each in run.rounds) / self._load.output_len
            self._load.requests_per_s = min(LOAD_SHARE * capacity, MAX_REQUESTS / self._load.duration_s)
            for fault in ("kill", "hang"):
                self._trial(system, run, fault, self._workload_around(fault, self._load.duration_s))
                if run.trials[fault].restart_s is None:
                    break

    def run_kevlar(self) -> None:
        run = self._report.kevlar
        with contextlib.ExitStack() as servers, self._recording_errors(run):
            self._start(system := Kevlar(self._deployment, "--allow-chaos"), run, servers)
            self._read_features(system, run)
            self._progress.begin("waiting for the first audits and the standby frontend")
            system.settle()
            self._time_rounds(system, run)
            for fault in ("kill", "hang", "exception"):
                if not self._fail_over(system, run, fault, self._load.duration_s):
                    return
            self._audit(system, run)

    def run_recovery(self, flags: Sequence[str]) -> None:
        self._report.recoveries.append(run := Run(" ".join(flags)))
        (log_dir := self._deployment.log_dir / "".join(flags[::2]).strip("-")).mkdir(exist_ok=True)
        with contextlib.ExitStack() as servers, self._recording_errors(run):
            system = Kevlar(dataclasses.replace(self._deployment, log_dir=log_dir), *flags, "--enable-metrics")
            self._start(system, run, servers)
            if "--spare-ranks" in flags:
                self._progress.begin("waiting for the spare ranks to start")
                time.sleep(run.start_s or 0.0)
            earlier_pids = set(psutil.pids())
            if self._fail_over(system, run, "kill", duration.RECOVERY_SHARE * self._load.duration_s):
                run.methods = _methods_in_effect(system, earlier_pids)
                self._audit(system, run)

    @contextlib.contextmanager
    def _recording_errors(self, run: Run) -> Iterator[None]:
        self._known_shm = shared_memory.files()
        try:
            yield
        except _ERRORS as error:
            run.failed_at = self._progress.step
            self._progress.say(f"error while {run.failed_at}: {str(error) or 'timed out'}")
        finally:
            self._progress.begin("stopping the servers")

    def _start(self, system: System, run: Run, servers: contextlib.ExitStack) -> None:
        servers.callback(system.close)
        self._progress.begin(f"starting {run.name}")
        began = time.monotonic()
        system.wait_ready()
        run.start_s = time.monotonic() - began
        self._timeout_s = RECOVERY_MARGIN_S + self._hang_deadline_s + 2 * run.start_s
        self._progress.begin(f"warming up with --input-len {self._load.input_len} --output-len {self._load.output_len}")
        # The first request gets no retries, so that a length above the server's limit is reported at once.
        first = self._workload("first", 1).specs
        asyncio.run(run_in_batches(system.next_url(), first, 1, self._deployment.start_timeout_s))
        self._batch(system, self._workload("warm-up", self._load.batch).specs)

    # -- without a fault

    def _workload(self, seed: str, requests: int, duration_s: float = 0.0) -> Workload:
        """No prefix is shared, because only SGLang-Kevlar would route by it."""
        lengths = {"prefix_len": 0, "input_len": self._load.input_len, "output_len": self._load.output_len}
        return shared_prefix_workload(
            random.Random(seed), requests=requests, duration_s=duration_s, prefixes=1, **lengths
        )

    def _batch(self, system: System, specs: Sequence[RequestSpec]) -> list[RequestRecord]:
        timeouts = self._timeout_s, self._timeout_s
        records = asyncio.run(run_load(system, specs, [0.0] * len(specs), None, *timeouts, CheckedStream)).records
        if failed := next((record for record in records if record.failures), None):
            raise RuntimeError(f"a request failed without a fault ({failure_of(failed)}): {failed.attempts[0].error}")
        return records

    def _time_rounds(self, system: System, run: Run) -> list[RequestRecord]:
        self._progress.begin("measuring the failure-free speed")
        records: list[RequestRecord] = []
        until = time.monotonic() + duration.ROUNDS_SHARE * self._load.duration_s
        for number in range(self._load.rounds or MAX_ROUNDS):
            if not self._load.rounds and number >= MIN_ROUNDS and time.monotonic() > until:
                break
            records += (batch := self._batch(system, self._workload(f"round {number}", self._load.batch).specs))
            times = [[when - record.arrived for when in record.token_times()] for record in batch]
            run.rounds.append(Round.from_token_times(times))
        self._load.rounds = len(run.rounds)
        return records

    async def _disagreement(self, url: str) -> str:
        prompts = [spec.prompt for spec in self._workload("repeatability", repeatability.PROMPTS).specs]
        tokens = min(self._load.output_len, 2 * repeatability.TOKENS)
        async with client_session(None, self._timeout_s) as http:
            firsts = [await reference(http, url, prompt, tokens) for prompt in prompts]
            return await repeatability.measure(http, url, prompts, firsts, tie=0.0)

    async def _deviation(self, system: System, records: Sequence[RequestRecord]) -> float:
        self._progress.begin("checking the responses against the model's logprobs")
        responses = [(record.spec.prompt, result_of(record).output) for record in records[:MAX_SCORED_RESPONSES]]
        async with client_session(None, self._timeout_s) as http:
            return max([await scoring.deviation(http, system.next_url(), *each) for each in responses], default=0.0)

    def _audit(self, system: Kevlar, run: Run) -> None:
        self._progress.begin("running audits")
        if system.server.status()["integrity"] is not None:
            rows = json.loads(system.server.post("/kevlar/audit", self._timeout_s))["audits"]
            findings = [each | {"result": "corrupt"} for each in system.server.status()["integrity"]["findings"]]
            run.audits = msgspec.convert([row for row in rows if row["result"] != "corrupt"] + findings, list[Audit])
        self._read_features(system, run)

    def _read_features(self, system: Kevlar, run: Run) -> None:
        rows = system.server.status()["features"]
        for row in rows:
            if row["state"] == "off" and msgspec.convert(row, Feature) not in run.features:
                self._progress.say(f"  {row['feature']} is off on worker group {row['group']}: {row['reason']}")
        run.features = msgspec.convert(rows, list[Feature])

    # -- through a fault

    def _workload_around(self, seed: str, duration_s: float) -> Workload:
        return self._workload(seed, max(MIN_REQUESTS, round(self._load.requests_per_s * duration_s)), duration_s)

    def _trial(self, system: BalancedSglang | Kevlar, run: Run, fault: str, load: Workload) -> list[RequestRecord]:
        """Returns the streams that had begun before the fault, and have resumed."""
        named = "an exception" if fault == "exception" else f"a {fault}"
        self._progress.begin(f"serving {len(load.specs)} requests through {named}, and waiting for the replica")
        fault_at = load.arrivals[int(duration.BEFORE_FAULT_SHARE * len(load.arrivals))]
        inject = system.kill if fault == "kill" else system.hang
        if fault == "exception" and isinstance(system, Kevlar):
            inject = system.raise_exception
        timeouts = self._timeout_s, self._timeout_s
        seen = asyncio.run(run_load(system, load.specs, load.arrivals, fault_at, *timeouts, CheckedStream, inject))
        result = timeline.summarize(run.name, seen)
        in_flight = ([each.arrived, *each.tokens] for each in result.requests if each.arrived < 0)
        gaps = (end - begin for times in in_flight for begin, end in itertools.pairwise(times) if end > 0)
        left = shared_memory.unused(shared_memory.files() - self._known_shm)
        self._known_shm.update(left)
        trial = run.trials[fault] = Trial(
            requests=len(seen.records),
            lost=dict(Counter(failure_of(record) for record in seen.records if record.failures)),
            stall_s=max(gaps, default=0.0),
            restart_s=result.recovered,
            shm_files=len(left),
            shm_bytes=sum(left.values()),
            timeline=result,
        )
        self._progress.say(f"  {sum(trial.lost.values())} lost, longest stall {trial.stall_s:.2f} s")
        begun = itertools.compress(seen.records, (each.tokens and each.tokens[0] < 0 for each in result.requests))
        return [record for record in begun if not record.failures and result_of(record).redirects]

    def _fail_over(self, system: Kevlar, run: Run, fault: str, duration_s: float) -> bool:
        """Returns whether the replica has come back."""
        for attempt in range(FAULT_ATTEMPTS):
            system.wait_ready()
            before = system.server.status()
            migrated = self._trial(system, run, fault, self._workload_around(fault + "+" * attempt, duration_s))
            trial, after = run.trials[fault], system.server.status()
            if trial.restart_s is None:
                return False
            # A second exception would come within the probation of the first one's reset.
            if migrated or trial.lost or fault == "exception":
                break
        # The same prompts again, because the new epoch may have kept their KV.
        specs = [record.spec for record in migrated] + self._workload(f"after {fault}", self._load.batch).specs
        scored = migrated, self._batch(system, specs[: self._load.batch])
        failovers = after["failovers"][len(before["failovers"]) :]
        launch_id = Processes(after["groups"][0]["pids"]["supervisor"]).plan.launch_id
        recovery = (failovers and failovers[-1]["recovery"]) or {}
        trial.failover = Failover(
            recovery=recovery.get("method", ""),
            why_no_faster=recovery.get("reason", ""),
            migrated=len(migrated),
            reused_tokens=sum(each["restored_tokens"] for each in failovers),
            recomputed_tokens=sum(each["recomputed_tokens"] for each in failovers),
            deviation=max(asyncio.run(self._deviation(system, records)) for records in scored),
            stale_shm=len(stale_shared_memory(launch_id, {group["id"]: group["epoch"] for group in after["groups"]})),
        )
        return True


def _methods_in_effect(system: Kevlar, earlier_pids: set[int]) -> list[str]:
    """A server falls back to a slower recovery without an error, so the flags alone prove nothing."""
    groups, families = (
        system.server.status()["groups"],
        text_string_to_metric_families(system.server.get("/metrics").decode()),
    )
    samples = (sample for family in families for sample in family.samples if sample.value)
    formed = {sample.labels["how"] for sample in samples if sample.name == "sglang_kevlar_groups_formed_total"}
    origins = {group["last_outage"]["weights_from"] for group in groups if group["last_outage"]}
    effects = {
        "--weight-cache-mode": "weight cache" in origins,
        "--keep-kv": any(map(_has_restored_its_pool, groups)),
        "--next-epoch": "ahead" in formed,
        "--reform": "reformed" in formed,
        "--spare-ranks": "reformed" in formed
        and all(earlier_pids.issuperset(group["pids"]["ranks"]) for group in groups),
    }
    return [flag for flag, has_effect in effects.items() if has_effect]


def _has_restored_its_pool(group: dict[str, Any]) -> bool:
    """The kept tokens include those in the group's store, which needs no flag."""
    in_store = group["shadow"]["store"]["inherited_tokens"] if group["shadow"] else 0
    return bool(group["kv"] and group["kv"]["kept_tokens"] > in_store)
