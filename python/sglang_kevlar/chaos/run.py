"""Plays a scenario: asks for reference answers, starts load and faults, and judges the result."""

from __future__ import annotations

import asyncio
import time
from collections import Counter
from contextlib import suppress
from typing import Any

import aiohttp
import msgspec

from sglang_kevlar.chaos import verdict
from sglang_kevlar.chaos.faults import READY_TIMEOUT, Faults
from sglang_kevlar.chaos.load import Clients, make_prompts, reference, session
from sglang_kevlar.chaos.processes import NotLocalError, Processes
from sglang_kevlar.chaos.report import Report
from sglang_kevlar.chaos.responses import Reference
from sglang_kevlar.chaos.scenario import DISRUPTIVE, ORDERS, Scenario
from sglang_kevlar.chaos.verdict import Evidence, Growth, Tally
from sglang_kevlar.chaos.waiting import unless
from sglang_kevlar.chaos.watch import Status, UnreachableError, Watch

#: seconds between two lines about the progress; the size of the processes is measured as often
PROGRESS = 5.0
#: how many seconds all groups have to become ready after the last fault, if the scenario does not say it
RETURN = 120.0
#: The answers without faults take at most this share of the time for faults, or so many seconds if that is more.
REFERENCES, LEAST_REFERENCES = 0.25, 10.0
#: how many seconds after `Run.stop` the verdict comes at the latest
LAST_WORDS = 30.0


class CannotRunError(Exception):
    """The scenario cannot be played against this server from here. The message says why."""


class Run:
    """With ``minutes`` or ``kills``, the faults are repeated until then, in place of the scenario's duration."""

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
        #: set when the verdict must not wait any longer
        self._hurrying = asyncio.Event()
        self._faults: Faults | None = None
        self._tally = Tally(report.record)
        self._growth = Growth()

    def stop(self) -> None:
        """End the run early. The verdict is about what happened until now, and comes within `LAST_WORDS`."""
        self._stopping.set()
        asyncio.get_running_loop().call_later(LAST_WORDS, self._hurrying.set)
        if self._faults is not None:
            self._faults.stop()

    async def execute(self) -> str:
        """Play the scenario. Returns the outcome (`verdict.outcome`). Raises CannotRunError."""
        load = self._scenario.load
        async with session(self._api_key, load.hung_after) as http:
            watch = Watch(http, self._admin_url, self._report.record)
            try:
                await watch.start()
                return await self._with(http, watch, self._processes(watch.status))
            except (UnreachableError, NotLocalError) as error:
                raise CannotRunError(str(error)) from None
            finally:
                await watch.stop()

    def _processes(self, status: Status) -> Processes:
        """Raises NotLocalError, CannotRunError."""
        if elsewhere := [group.name for group in status.groups if group.link != "local"]:
            raise CannotRunError(
                f"worker groups of other hosts have joined ({', '.join(elsewhere)}); faults reach this host only"
            )
        supervisors = [group.pids.supervisor for group in status.groups if group.pids.supervisor is not None]
        if not supervisors:
            raise NotLocalError("no group has a supervisor just now; is the server still starting?")
        processes = Processes(supervisors[0])
        for number, fault in enumerate(self._scenario.faults):
            group = getattr(fault, "group", 0)
            if isinstance(group, int) and group >= len(status.groups):
                raise CannotRunError(f"faults[{number}].group: {group}, but the server has {len(status.groups)} groups")
            if isinstance(fault, ORDERS) and not processes.plan.kevlar.allow_chaos:
                raise CannotRunError(
                    f"faults[{number}] needs the help of the ranks: start the server with --allow-chaos"
                )
            if isinstance(fault, DISRUPTIVE) and len(status.groups) < 2 and not fault.allow_total_loss:
                raise CannotRunError(f"faults[{number}] would take the server's only group (allow_total_loss)")
        return processes

    async def _with(self, http: aiohttp.ClientSession, watch: Watch, processes: Processes) -> str:
        scenario, report = self._scenario, self._report
        report.record("run", seed=self._seed, url=self._url, launch=processes.plan.launch_id)
        if not watch.status.all_ready():
            report.say("waiting until all groups are ready")
        if await unless(self._stopping, watch.wait(Status.all_ready, READY_TIMEOUT)) is False:
            raise CannotRunError(f"not all groups are ready within {READY_TIMEOUT:g} s")
        try:
            prompts = make_prompts(scenario.load, self._seed)
        except (OSError, ValueError) as error:
            raise CannotRunError(f"prompts: {error}") from None
        seconds = None if self._kills is not None else (self._minutes or scenario.duration / 60) * 60
        references = None
        if scenario.checks.answers == "exact":
            references = await self._references(http, prompts, seconds) or None
            prompts = prompts[: len(references or prompts)]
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
        began = time.monotonic()
        until = None if seconds is None else began + seconds
        progress = asyncio.create_task(self._progress(watch, processes, faults))
        if self._stopping.is_set():
            faults.stop()
        else:
            clients.start()
        try:
            await faults.run(scenario.duration, until, self._kills)
            report.say("no more faults; waiting for the groups and the requests that are under way")
            within = max(RETURN, scenario.checks.ready_within or 0.0)
            await unless(self._hurrying, watch.wait(Status.all_ready, within))
            since = watch.all_ready_since
            ready_after = None if since is None else max(0.0, since - faults.last_at)
            await unless(self._hurrying, clients.stop())
        finally:
            clients.cancel()
            progress.cancel()
        # Wait for a status that has the last failover with everything that it moved.
        await unless(self._hurrying, watch.wait(lambda _: True, 10.0))
        self._sample(processes, watch.status)
        evidence = Evidence(
            growth=self._growth,
            compared=references is not None,
            failovers=len(watch.failovers),
            redirected=sum(record.redirected for record in watch.failovers.values()),
            uncounted=self._uncounted(watch),
            ready_after=ready_after,
            stale=self._stale(processes, watch.status) if since is not None else None,
            stuck=faults.stuck,
            stopped=self._stopping.is_set(),
        )
        findings = verdict.judge(scenario.checks, self._tally, evidence)
        outcome = verdict.outcome(findings)
        result = self._result(outcome, time.monotonic() - began, watch, faults, clients.unsent, len(prompts))
        result["checks"] = verdict.as_json(findings)
        report.record("verdict", verdict=outcome)
        report.finish(result, findings)
        return outcome

    def _uncounted(self, watch: Watch) -> str:
        if watch.new_frontends:
            return "the frontend that counted them is gone"
        return "requests were still under way" if self._hurrying.is_set() else ""

    async def _references(
        self, http: aiohttp.ClientSession, prompts: list[list[int] | str], seconds: float | None
    ) -> list[Reference]:
        """Ask for the answers one after the other, so that nothing disturbs them. Raises CannotRunError.

        ``seconds``: how long there are faults then. There are fewer answers, or none, if they would take too long.
        """
        longest = self._scenario.load.output_tokens[1]
        self._report.say(f"asking {len(prompts)} prompts once without faults, {longest} tokens each")
        began = time.monotonic()
        patience = None if seconds is None else max(LEAST_REFERENCES, REFERENCES * seconds)
        references: list[Reference] = []
        progress = asyncio.create_task(self._say_references(references, len(prompts)))
        try:
            for prompt in prompts:
                # Something to compare with is worth twice the time.
                until = None if patience is None else began + patience * (1 if references else 2) - time.monotonic()
                async with asyncio.timeout(until) as limit:
                    answer = await unless(self._stopping, reference(http, self._url, prompt, longest))
                if answer is None:
                    break
                references.append(answer)
        except (aiohttp.ClientError, TimeoutError, ValueError, msgspec.MsgspecError) as error:
            if not limit.expired():
                raise CannotRunError(f"prompt {len(references)} without faults: {error}") from None
            self._report.say(f"{len(references)} prompts are answered; more would take too much of the time for faults")
        finally:
            progress.cancel()
        self._report.record("references", prompts=len(references), tokens=longest)
        return references

    async def _say_references(self, references: list[Reference], prompts: int) -> None:
        while True:
            await asyncio.sleep(PROGRESS)
            self._report.say(f"{len(references)} of {prompts} prompts are answered")

    async def _progress(self, watch: Watch, processes: Processes, faults: Faults) -> None:
        while True:
            await asyncio.sleep(PROGRESS)
            self._sample(processes, watch.status)
            states = " ".join(f"g{group.id}={group.state}/{group.running}" for group in watch.status.groups)
            ends = " ".join(f"{end}={count}" for end, count in sorted(self._tally.ends.items()))
            done, failovers = sum(faults.done.values()), len(watch.failovers)
            self._report.say(f"{done} faults ({faults.kills} kills), {failovers} failovers; {states}; {ends}")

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
        returns = verdict.Durations()
        for one in watch.returns:
            returns.add(one)
        return {
            "verdict": outcome,
            "seed": self._seed,
            "description": self._scenario.description,
            "seconds": round(seconds, 1),
            "faults": dict(sorted(faults.done.items())),
            "kills": faults.kills,
            "faults_missed": faults.missed,
            "groups_lost": faults.bitten,
            "prompts": prompts,
            "requests": dict(tally.ends.most_common()),
            "unsent": unsent,
            "tokens": tally.tokens,
            "moved": tally.moved,
            "redirects_marked": tally.redirects,
            "stall_ms": tally.stalls.summary(),
            "stall_ms_moved": tally.moved_stalls.summary(),
            "first_token_ms": tally.first_tokens.summary(),
            "return_ms": returns.summary(),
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
                "frames_harmed": faults.frames_harmed(),
                "resyncs": watch.resyncs,
                "rejected_frames": watch.rejected_frames,
                "wrong_blocks": watch.wrong_blocks,
            },
        }


def _kind(cause: str) -> str:
    """The cause without the parts that are different each time."""
    words = [word for word in cause.split(":")[0].split() if not any(letter.isdigit() for letter in word.strip("0"))]
    return " ".join(words)[:60] or "unknown"
