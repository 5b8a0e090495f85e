"""Makes each step of SGLang's output loop raise for one request of a batch. Prints all outcomes as JSON."""

import asyncio
import json
import sys
import tempfile
from unittest import mock

import sglang_kevlar

SAMPLING = {"temperature": 0, "max_new_tokens": 12, "ignore_eos": True}
RIDS = ["before", "faulty", "after"]


def raising_for_faulty(owner, name, is_faulty):
    original = getattr(owner, name)

    def step(*args, **kwargs):
        if is_faulty(*args):
            raise RuntimeError(f"injected into {name}")
        return original(*args, **kwargs)

    return mock.patch.object(owner, name, step)


async def outcome(engine, rid):
    try:
        stream = await engine.async_generate("def main():", SAMPLING, rid=rid, return_logprob=True, stream=True)
        last = [output async for output in stream][-1]
    except Exception as error:
        return str(error)
    reason = last["meta_info"]["finish_reason"]
    return reason["message"] if reason["type"] == "abort" else last["output_ids"]


async def outcomes(engine):
    async with asyncio.timeout(60):
        return await asyncio.gather(*(outcome(engine, rid) for rid in RIDS))


def steps(manager):
    """(class, method, whether a call's arguments are those of the faulty request)"""
    from sglang.srt.managers.tokenizer_manager import ReqState, TokenizerManager

    from sglang_kevlar.server.output_processor import OutputProcessor

    def has_its_state(*args):
        return any(isinstance(each, ReqState) and each.obj.rid == "faulty" for each in args)

    def has_its_times(times, *_):
        return "faulty" in manager.rid_to_state and manager.rid_to_state["faulty"].time_stats is times

    from sglang.srt.observability.req_time_stats import APIServerReqTimeStats

    for name in ("collect_metrics", "dump_requests", "record_request_for_crash_dump", "add_logprob_to_meta_info"):
        yield TokenizerManager, name, has_its_state
    yield ReqState, "append_text", has_its_state
    yield APIServerReqTimeStats, "set_finished_time", has_its_times  # which ends the trace
    yield OutputProcessor, "_journal_row", lambda _, request, *__: request.entry.rid == "faulty"


if __name__ == "__main__":
    engine = sglang_kevlar.Engine(model_path=sys.argv[1], worker_groups=1, dtype="float32", enable_metrics=True)
    manager = engine.tokenizer_manager
    try:
        with tempfile.TemporaryDirectory() as folder:
            manager.dump_requests_folder = manager.crash_dump_folder = folder
            report = {"none": engine.loop.run_until_complete(outcomes(engine))}
            for owner, name, is_faulty in steps(manager):
                with raising_for_faulty(owner, name, is_faulty):
                    report[name] = engine.loop.run_until_complete(outcomes(engine))
            manager.dump_requests_folder = manager.crash_dump_folder = ""
        report["left"] = [*manager.rid_to_state, *manager.failover.dispatcher.in_flight]
        print(json.dumps(report))
    finally:
        engine.shutdown()
