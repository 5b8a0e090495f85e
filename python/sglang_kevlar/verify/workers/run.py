"""Checks the workers, starts the proxies and the router, and sends the requests of each case, one at a time."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack, closing, suppress
from dataclasses import dataclass
from typing import Any

import aiohttp

from sglang_kevlar.router.relay.mode_report import MODE_HEADER, UNPROTECTED_HEADER
from sglang_kevlar.router.workers import tls
from sglang_kevlar.router.workers.http import WorkerHttp, message_of, parsed
from sglang_kevlar.router.workers.probe import NotReadyError, UnusableWorkerError, server_info
from sglang_kevlar.router.workers.server_info import ServerFacts, facts_of
from sglang_kevlar.verify.workers import cases, report, verdict
from sglang_kevlar.verify.workers.event_stream import events_of
from sglang_kevlar.verify.workers.options import Options
from sglang_kevlar.verify.workers.output import Output
from sglang_kevlar.verify.workers.proxy import TRIAL_HEADER, Traffic, WorkerProxy
from sglang_kevlar.verify.workers.report import CannotRunError
from sglang_kevlar.verify.workers.router_process import running_router
from sglang_kevlar.verify.workers.trial import Resume, Trial
from sglang_kevlar.verify.workers.verdict import Outcome, Result


async def run(options: Options) -> int:
    """Print each result as it arrives. Returns the exit status. Raises CannotRunError."""
    args = options.router_args
    tls.use(args)
    if problem := tls.problem(args):
        raise CannotRunError(problem)
    traffic, key = Traffic(len(args.worker_urls)), args.worker_api_key or options.api_key
    async with AsyncExitStack() as stack:
        workers = [stack.enter_context(closing(WorkerHttp(url, key))) for url in args.worker_urls]
        facts = await _check_workers(workers, options)
        connector = aiohttp.TCPConnector(ssl=tls.context(), force_close=True, limit=0)
        http = aiohttp.ClientSession(connector=connector, timeout=aiohttp.ClientTimeout(total=options.timeout_s))
        await stack.enter_async_context(http)
        proxies = [WorkerProxy(index, url, facts[index], http, traffic) for index, url in enumerate(args.worker_urls)]
        proxy_urls = [await stack.enter_async_context(proxy.listening()) for proxy in proxies]
        print("Starting a temporary router.", flush=True)
        router = await stack.enter_async_context(running_router(options, proxy_urls))
        client, results = _Client(options, router, workers, facts[0], traffic), []
        print(f"\n{report.HEADER}", flush=True)
        for case in cases.CASES:
            results.append(await client.test(case))
            print(report.row(results[-1]), flush=True)
    status, summary = report.summary(results, traffic.blocked)
    print(f"\nThe workers got {traffic.generation_requests} generation requests.\n{summary}", flush=True)
    return status


async def _check_workers(workers: Sequence[WorkerHttp], options: Options) -> list[ServerFacts]:
    """A router would wait for an unusable worker, and name only its proxy."""
    found: list[ServerFacts] = []
    for index, worker in enumerate(workers):
        try:
            async with asyncio.timeout(options.timeout_s):
                facts = facts_of(await server_info(worker, options.router_args.model_id))
        except (NotReadyError, UnusableWorkerError, TimeoutError) as why:
            raise CannotRunError(f"{worker.url} {str(why) or 'does not respond'}") from None
        if facts.worker_type:  # a decode worker would be told to fetch KV from the address of a proxy
            raise CannotRunError(f"{worker.url} is a {facts.worker_type} worker; PD disaggregation cannot be tested")
        if found and (difference := facts.difference(found[0])):
            raise CannotRunError(f"{worker.url} cannot resume the responses of {workers[0].url}: {difference}")
        print(f"Worker {index}: {worker.url} serves {facts.served_name} with SGLang {facts.version}.", flush=True)
        found.append(facts)
    return found


@dataclass
class _Client:
    options: Options
    router: aiohttp.ClientSession
    workers: Sequence[WorkerHttp]
    #: of the first worker
    facts: ServerFacts
    traffic: Traffic

    async def test(self, case: cases.Case) -> Result:
        """Only a request that has tested nothing is followed by another, so no retry hides a failure."""
        if flag := cases.missing_parser(case, self.facts.info):
            return Result(case, Outcome.NOT_TESTED, f"the worker has no {flag}")
        trials = []
        for request in cases.requests_for(case, self.facts, self.options.prompt):
            trials.append(trial := Trial(case, Output(case.api, self.facts.repeats), "tool_choice" in request))
            await self._send(trial, request)
            for resume in trial.resumes:
                await self._detokenize(resume)
            result = verdict.judge(trials)
            if result.outcome is not Outcome.NOT_TESTED or verdict.lacks_api(trial):
                break
        return result

    async def _send(self, trial: Trial, request: dict[str, Any]) -> None:
        api, name = trial.case.api, str(len(self.traffic.trials))
        self.traffic.trials[name] = trial
        try:
            async with self.router.post(api, json=request, headers={TRIAL_HEADER: name}) as response:
                trial.status, trial.mode = response.status, response.headers.get(MODE_HEADER.decode(), "unknown")
                trial.is_unprotected = UNPROTECTED_HEADER.decode() in response.headers
                if response.status != 200:
                    return trial.received.fail(message_of(parsed(await response.read()), response.status))
                async for event in events_of(response, api):
                    trial.received.add(event)
                    self.traffic.delivery.set()
        except TimeoutError:
            why = f"did not finish within {self.options.timeout_s:g} s (--timeout)"
            if trial.cut is None:  # more requests would only add to the load
                raise CannotRunError(f"a request to {api} {why}, without any cut") from None
            trial.received.fail(f"the response {why}")
        except aiohttp.ClientConnectorError:
            raise CannotRunError("the router has exited") from None
        except aiohttp.ClientError as error:
            trial.received.fail(f"the connection to the router broke: {error}")

    async def _detokenize(self, resume: Resume) -> None:
        if isinstance(resume.prompt, str):
            return
        worker, body = self.workers[resume.worker], {"tokens": resume.prompt, "skip_special_tokens": True}
        with suppress(OSError):
            status, content = await worker.ask("/v1/detokenize", body=body, seconds=self.options.timeout_s)
            if status == 200 and isinstance(content, dict) and "text" in content:
                resume.prompt = "".join(content["text"])  # a batch of one prompt gives a list
