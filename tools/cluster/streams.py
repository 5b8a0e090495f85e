"""Run many concurrent streams through a Service, and compare each response with its failure-free baseline.

    streams.py URL FOLDER       FOLDER gets a line for each wrong response

Records the baselines first if the folder lacks them, and prints a line once responses arrive. Commands on stdin: an
empty line prints the tally since the previous one, `fewer` keeps a fifth of the clients, and `more` restores the rest.
At the end of stdin the program waits for the in-flight responses. SGLANG_KEVLAR_API_KEY is the clients' key.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import sys
from contextlib import redirect_stdout
from pathlib import Path
from typing import TextIO

import aiohttp
import msgspec

from sglang_kevlar.chaos.client import client_session
from sglang_kevlar.chaos.load import Clients, make_prompts, reference
from sglang_kevlar.chaos.report import Report
from sglang_kevlar.chaos.responses import Reference, RequestResult
from sglang_kevlar.chaos.scenario import Load
from sglang_kevlar.chaos.verdict import Tally

SEED = 7
#: log-probabilities that are closer are a tie: sums in another batch have another order
TIE = 1e-4
#: seconds of silence after which a stream has hung
READ_TIMEOUT_S = 300


async def baselines(http: aiohttp.ClientSession, url: str, file: Path, load: Load) -> list[Reference]:
    if file.exists():
        return msgspec.json.decode(file.read_bytes(), type=list[Reference])
    prompts = make_prompts(load, SEED)
    found = await asyncio.gather(*(reference(http, url, prompt, load.output_tokens[1]) for prompt in prompts))
    file.write_bytes(msgspec.json.encode(found))
    return list(found)


async def run(url: str, folder: Path, streams: int, shortest: int, longest: int, out: TextIO) -> None:
    """A fifth of the clients request long responses, of ``shortest`` to ``longest`` tokens."""
    few = Load(clients=streams // 5, prompts=8, prompt_tokens=(20, 200), output_tokens=(shortest, longest))
    most = msgspec.structs.replace(few, clients=streams - few.clients, output_tokens=(20, max(21, longest // 10)))
    async with client_session(os.environ.get("SGLANG_KEVLAR_API_KEY") or None, READ_TIMEOUT_S) as http:
        known = await baselines(http, url, folder / "undisturbed.json", few)
        prompts = make_prompts(few, SEED)
        with Report(folder) as report:
            tally = Tally(report.record)
            come = asyncio.Event()

            def take(result: RequestResult) -> None:
                tally.add(result)
                come.set()

            def begin(load: Load) -> Clients:
                seed = SEED + load.clients
                clients = Clients(http, url, load, seed, prompts, known, TIE, lambda *_: False, take)
                clients.start()
                return clients

            with_long, with_short = begin(few), begin(most)
            await come.wait()
            print("answers come", file=out, flush=True)
            while order := await asyncio.to_thread(sys.stdin.readline):
                if order == "fewer\n":
                    await with_short.stop()
                elif order == "more\n":
                    with_short = begin(most)
                else:
                    print(summary(tally), file=out, flush=True)
                    tally = Tally(report.record)
            await asyncio.gather(with_long.stop(), with_short.stop())
            print(summary(tally), file=out, flush=True)


def summary(tally: Tally) -> str:
    result = {
        "answers": tally.ends.total(),
        "right": tally.ends["complete"] + tally.ends["tie"],
        "moved": tally.moved,
        "tokens": tally.tokens,
        "longest_silence": round(tally.longest_stall, 1),
        "ends": tally.ends,
    }
    return json.dumps(result)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("url")
    parser.add_argument("folder", type=Path)
    parser.add_argument("--streams", type=int, default=50)
    parser.add_argument("--longest", type=int, default=600, help="maximum tokens per response")
    parser.add_argument("--shortest", type=int, help="minimum tokens of the long responses; default: half the maximum")
    args = parser.parse_args()
    args.folder.mkdir(parents=True, exist_ok=True)
    with redirect_stdout(sys.stderr):  # a report shows each wrong response
        shortest = args.shortest or args.longest // 2
        asyncio.run(run(args.url, args.folder, args.streams, shortest, args.longest, sys.__stdout__))
