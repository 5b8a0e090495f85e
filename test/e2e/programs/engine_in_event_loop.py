"""Creates an Engine inside or outside a running event loop, and prints the results of its calls as JSON."""

import asyncio
import json
import sys

import sglang_kevlar

SAMPLING = {"temperature": 0, "max_new_tokens": 8, "ignore_eos": True}


async def ask(engine):
    answers = await asyncio.gather(*(engine.async_generate(prompt, SAMPLING) for prompt in ("def", "class")))
    return [len(answer["output_ids"]) for answer in answers]


def error_of(call, *arguments):
    try:
        call(*arguments)
    except RuntimeError as error:
        return str(error)


def start():
    return sglang_kevlar.Engine(model_path=sys.argv[1], worker_groups=1, random_seed=3, dtype="float32")


async def inside():
    engine = start()
    try:
        return [await ask(engine), error_of(engine.generate, "x", SAMPLING)]
    finally:
        engine.shutdown()


if __name__ == "__main__":
    if sys.argv[2] == "inside":
        report = asyncio.run(inside())
    else:
        engine = start()
        try:
            report = [asyncio.run(ask(engine)), error_of(engine.generate, "x", SAMPLING)]
        finally:
            engine.shutdown()
    print(json.dumps(report))
