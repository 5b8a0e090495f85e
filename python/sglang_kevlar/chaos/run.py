"""Runs a scenario: fetches failure-free baselines, starts load and faults, and evaluates the checks."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from contextlib import suppress
from typing import Any

import aiohttp
import msgspec

from sglang_kevlar.chaos import repeatability, verdict
from sglang_kevlar.chaos.client import client_session
from sglang_kevlar.chaos.faults import READY_TIMEOUT_S, Faults
from sglang_kevlar.chaos.load import Clients, make_prompts, reference
from sglang_kevlar.chaos.processes import NotLocalError, Processes
from sglang_kevlar.chaos.report import Report
from sglang_kevlar.chaos.responses import Reference, describe_ends
from sglang_kevlar.chaos.scenario import DISRUPTIVE, IN_RANK_FAULTS, Break, Scenario
from sglang_kevlar.chaos.verdict import Evidence, Growth, Tally
from sglang_kevlar.chaos.waiting import unless
from sglang_kevlar.chaos.watch import Status, UnreachableError, Watch

#: Interval between progress lines, and between samples of the processes' resource usage.
PROGRESS_INTERVAL_S = 5.0
#: Minimum time allowed for all groups to become ready after the last fault; ``ready_within`` can raise it.
RECOVERY_TIMEOUT_S = 120.0
#: Time budget for the baselines: this fraction of the fault phase, but at least this many seconds.
BASELINE_BUDGET_FRACTION, MIN_BASELINE_BUDGET_S = 0.25, 10.0
#: The first baseline gets the budget once more, and at least this many seconds: without it nothing can be compared.
FIRST_BASELINE_GRACE_S = 100.0
#: Longest delay between `Run.stop` and the verdict.
STOP_TIMEOUT_S = 30.0


class CannotRunError(Exception):
    """The scenario cannot run against this server from this host. The message says why."""


class Run:
    """One run of a scenario. ``minutes`` or ``kills`` overrides its duration: the faults repeat until that limit."""

    def __init__(
        self,
        scenario: Scenario,
        report: Report,
        url: str,
        admin_url: str,
        seed: int,
        api_key: str | None,
        minutes: float | None,
        kills: int | None,
    ) -> None:
        self._scenario = scenario
        self._report = report
        self._url = url
        self._admin_url = admin_url
        self._seed = seed
        self._api_key = api_key
        self._minutes = minutes
        self._kills = kills
        self._stopping = asyncio.Event()
        #: set when the stop timeout has expired, so that the verdict must not wait any longer
        self._stop_expired = asyncio.Event()
        self._faults: Faults | None = None
        self._tally = Tally(report.record)
        self._growth = Growth()

    def stop(self) -> None:
        """End the run early. The verdict covers the run so far, and follows within `STOP_TIMEOUT_S`."""
        self._stopping.set()
        asyncio.get_running_loop().call_later(STOP_TIMEOUT_S, self._stop_expired.set)
        if self._faults is not None:
            self._faults.stop()

    async def execute(self) -> str:
        """Run the scenario and return its `verdict.outcome`. Raises CannotRunError."""
        load = self._scenario.load
        async with client_session(self._api_key, load.hung_after) as http:
            watch = Watch(http, self._admin_url, self._report.record)
            try:
                await watch.start()
                return await self._run_scenario(http, watch, self._processes(watch.status))
            except (UnreachableError, NotLocalError) as error:
                raise CannotRunError(str(error)) from None
            finally:
                await watch.stop()

    def _processes(self, status: Status) -> Processes:
        """Raises NotLocalError, CannotRunError."""
        if remote := [group.name for group in status.groups if group.link != "local"]:
            raise CannotRunError(
                f"worker groups of other hosts have joined ({', '.join(remote)}); faults reach this host only"
            )
        supervisors = [group.pids.supervisor for group in status.groups if group.pids.supervisor is not None]
        if not supervisors:
            raise NotLocalError("no group has a supervisor at the moment; is the server still starting?")
        processes = Processes(supervisors[0])
        for number, fault in enumerate(self._scenario.faults):
            group = getattr(fault, "group", 0)
            if isinstance(group, int) and group >= len(status.groups):
                raise CannotRunError(f"faults[{number}].group: {group}, but the server has {len(status.groups)} groups")
            if isinstance(fault, IN_RANK_FAULTS) and not processes.plan.kevlar.allow_chaos:
                raise CannotRunError(f"faults[{number}] is injected inside a rank: start the server with --allow-chaos")
            if isinstance(fault, Break) and processes.plan.devices is None:
                raise CannotRunError(f"faults[{number}] breaks a GPU, and this server has none")
            if isinstance(fault, DISRUPTIVE) and len(status.groups) < 2 and not fault.allow_total_loss:
                raise CannotRunError(f"faults[{number}] would take down the only group: set allow_total_loss")
        return processes

    async def _run_scenario(self, http: aiohttp.ClientSession, watch: Watch, processes: Processes) -> str:
        scenario, report = self._scenario, self._report
        report.record("run", seed=self._seed, url=self._url, launch=processes.plan.launch_id)
        if not watch.status.all_ready():
            report.say("waiting until all groups are ready")
        if await unless(self._stopping, watch.wait(Status.all_ready, READY_TIMEOUT_S)) is False:
            raise CannotRunError(f"not all groups are ready within {READY_TIMEOUT_S:g} s")
        try:
            prompts = make_prompts(scenario.load, self._seed)
        except (OSError, ValueError) as error:
            raise CannotRunError(f"prompts: {error}") from None
        seconds = None if self._kills is not None else (self._minutes or scenario.duration / 60) * 60
        references, disagreement = None, ""
        if scenario.checks.answers == "exact":
            references = await self._references(http, prompts, seconds) or None
            prompts = prompts[: len(references or prompts)]
            if references and (disagreement := await self._disagreement(http, prompts, references)):
                report.say(f"two failure-free runs disagree ({disagreement}), so exact output is not required")
                references = None
        faults = self._faults = Faults(scenario.faults, self._seed, watch, processes, report.record)
        clients = Clients(
            http,
            self._url,
            scenario.load,
            self._seed,
            prompts,
            references,
            scenario.checks.tie,
            faults.lost_with_frontend,
            self._tally.add,
        )
        began, earlier_repairs = time.monotonic(), watch.status.repairs()
        until = None if seconds is None else began + seconds
        progress = asyncio.create_task(self._progress(watch, processes, faults))
        if self._stopping.is_set():
            faults.stop()
        else:
            clients.start()
        try:
            await faults.run(scenario.duration, until, self._kills)
            report.say("no more faults; waiting for the groups to recover and for in-flight requests")
            within = max(RECOVERY_TIMEOUT_S, scenario.checks.ready_within or 0.0)
            await unless(self._stop_expired, watch.wait(Status.all_ready, within))
            since = watch.all_ready_since
            ready_after = None if since is None else max(0.0, since - faults.last_at)
            await unless(self._stop_expired, clients.stop())
        finally:
            clients.cancel()
            progress.cancel()
        # Wait for a fresh status, which includes the last failover and all of its migrations.
        await unless(self._stop_expired, watch.wait(lambda _: True, 10.0))
        self._sample(processes, watch.status)
        evidence = Evidence(
            growth=self._growth,
            compared=references is not None,
            disagreement=disagreement,
            failovers=len(watch.failovers),
            redirected=sum(record.redirected for record in watch.failovers.values()),
            uncounted=self._uncounted(watch),
            ready_after=ready_after,
            stale=self._stale(processes, watch.status) if since is not None else None,
            stuck=faults.stuck,
            stopped=self._stopping.is_set(),
            repairs=len(watch.status.repairs() - earlier_repairs),
        )
        findings = verdict.judge(scenario.checks, self._tally, evidence)
        outcome = verdict.outcome(findings)
        result = self._result(outcome, time.monotonic() - began, watch, faults, clients.unsent, len(prompts))
        result["checks"] = msgspec.to_builtins(findings)
        report.record("verdict", verdict=outcome)
        report.finish(result, findings)
        return outcome

    def _uncounted(self, watch: Watch) -> str:
        if watch.new_frontends:
            return "the frontend restarted, and lost its count of migrations"
        return "requests were still in flight" if self._stop_expired.is_set() else ""

    async def _references(
        self, http: aiohttp.ClientSession, prompts: list[list[int] | str], seconds: float | None
    ) -> list[Reference]:
        """Fetch the baselines one at a time, so that no other request affects them. Raises CannotRunError.

        ``seconds``: length of the fault phase. Returns fewer baselines, or none, if they exceed their time budget.
        """
        longest = self._scenario.load.output_tokens[1]
        self._report.say(f"fetching failure-free baselines for {len(prompts)} prompts, {longest} tokens each")
        began = time.monotonic()
        budget = None if seconds is None else max(MIN_BASELINE_BUDGET_S, BASELINE_BUDGET_FRACTION * seconds)
        references: list[Reference] = []
        progress = asyncio.create_task(self._log_baseline_progress(references, len(prompts)))
        try:
            for prompt in prompts:
                grace = 0.0 if references else max(FIRST_BASELINE_GRACE_S, budget or 0.0)
                until = None if budget is None else began + budget + grace - time.monotonic()
                async with asyncio.timeout(until) as limit:
                    baseline = await unless(self._stopping, reference(http, self._url, prompt, longest))
                if baseline is None:
                    break
                references.append(baseline)
        except (aiohttp.ClientError, TimeoutError, ValueError, msgspec.MsgspecError) as error:
            if not limit.expired():
                raise CannotRunError(f"the baseline of prompt {len(references)} failed: {error}") from None
            self._report.say(f"the time budget for baselines is used up; using {len(references)} prompts")
            if not references:
                self._report.say("no response can be compared; run again when the server is less busy")
        finally:
            progress.cancel()
        self._report.record("references", prompts=len(references), tokens=longest)
        return references

    async def _disagreement(
        self, http: aiohttp.ClientSession, prompts: list[list[int] | str], references: list[Reference]
    ) -> str:
        """Raises CannotRunError."""
        try:
            second_run = repeatability.measure(http, self._url, prompts, references, self._scenario.checks.tie)
            return await unless(self._stopping, second_run) or ""
        except (aiohttp.ClientError, TimeoutError, ValueError, msgspec.MsgspecError) as error:
            raise CannotRunError(f"the second failure-free run failed: {error}") from None

    async def _log_baseline_progress(self, references: list[Reference], prompts: int) -> None:
        while True:
            await asyncio.sleep(PROGRESS_INTERVAL_S)
            self._report.say(f"{len(references)} of {prompts} baselines fetched")

    async def _progress(self, watch: Watch, processes: Processes, faults: Faults) -> None:
        while True:
            await asyncio.sleep(PROGRESS_INTERVAL_S)
            self._sample(processes, watch.status)
            states = "; ".join(f"group {each.id} {each.state}, {each.running} running" for each in watch.status.groups)
            ends = describe_ends(self._tally.ends) or "none finished"
            counts = f"faults: {sum(faults.done.values())}, kills: {faults.kills}, failovers: {len(watch.failovers)}"
            self._report.say(f"{counts}; {states}; requests: {ends}")

    def _sample(self, processes: Processes, status: Status) -> None:
        now = time.monotonic()
        if processes.launcher is not None:
            self._growth.sample(now, "launcher", processes.launcher)
        for name in ["frontend", *(f"g{group.id}.supervisor" for group in status.groups)]:
            with suppress(NotLocalError):
                self._growth.sample(now, name, processes.find(name))

    @staticmethod
    def _stale(processes: Processes, status: Status) -> list[str]:
        epochs = {group.id: group.epoch for group in status.groups}
        return verdict.stale_shared_memory(processes.plan.launch_id, epochs)

    def _result(
        self, outcome: str, seconds: float, watch: Watch, faults: Faults, unsent: int, prompts: int
    ) -> dict[str, Any]:
        tally, failovers = self._tally, list(watch.failovers.values())
        detection = sorted(record.detect_ms for record in failovers)
        recovery_times = verdict.Durations()
        for duration in watch.recovery_times:
            recovery_times.add(duration)
        return {
            "verdict": outcome,
            "seed": self._seed,
            "description": self._scenario.description,
            "seconds": round(seconds, 1),
            "faults": dict(sorted(faults.done.items())),
            "kills": faults.kills,
            "faults_missed": faults.missed,
            "groups_lost": faults.groups_lost,
            "prompts": prompts,
            "requests": dict(tally.ends.most_common()),
            "unsent": unsent,
            "tokens": tally.tokens,
            "moved": tally.moved,
            "redirects_marked": tally.redirects,
            "stall_ms": tally.stalls.summary(),
            "stall_ms_moved": tally.moved_stalls.summary(),
            "first_token_ms": tally.first_tokens.summary(),
            "return_ms": recovery_times.summary(),
            "failovers": {
                "count": len(failovers),
                "by_cause": dict(Counter(_kind(record.cause) for record in failovers).most_common()),
                "redirected": sum(record.redirected for record in failovers),
                "recomputed_tokens": sum(record.recomputed_tokens for record in failovers),
                "restored_tokens": sum(record.restored_tokens for record in failovers),
                "detect_ms_p50": detection[len(detection) // 2] if detection else None,
                "detect_ms_max": detection[-1] if detection else None,
            },
            "shadow": {
                "frames_harmed": faults.corrupted_frames(),
                "resyncs": watch.resyncs,
                "rejected_frames": watch.rejected_frames,
                "wrong_blocks": watch.wrong_blocks,
            },
        }


def _kind(cause: str) -> str:
    """Normalize a failover cause by dropping the parts that vary, such as numbers."""
    words = [word for word in cause.split(":")[0].split() if not any(letter.isdigit() for letter in word.strip("0"))]
    return " ".join(words)[:60] or "unknown"
