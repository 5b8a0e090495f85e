"""A trainer with an embedded Engine, as in verl.

It calls the tokenizer manager, aborts all samples for each weight update, and resumes them from their tokens.
`test_trainers` runs this program and checks the samples that it prints.
"""

from __future__ import annotations

import asyncio
import dataclasses
import json
import pickle
import random
import sys
import uuid
from pathlib import Path
from typing import Any

import sglang_kevlar
from kevlar_testing.clients.kills import Kills, Watched
from kevlar_testing.clients.trainers import BATCH, LONGEST, Sample, buckets

# isort: split
from sglang.srt.managers.io_struct import (
    ContinueGenerationReqInput,
    GenerateReqInput,
    PauseGenerationReqInput,
    UpdateWeightsFromTensorReqInput,
)


async def sample_of(manager: Any, sample: Sample) -> None:
    while sample.missing:
        request = GenerateReqInput(
            rid=uuid.uuid4().hex,
            input_ids=sample.prompt + sample.tokens,
            sampling_params={"temperature": 0, "max_new_tokens": sample.missing, "ignore_eos": True},
            return_logprob=True,
        )
        sample.add(await manager.generate_request(request, None).__anext__())


async def train(engine: Any, models: list[Path], steps: int) -> dict[str, Any]:
    manager, chance, samples = engine.tokenizer_manager, random.Random(3), []
    with Kills(Watched(manager.kevlar_status), 3.0, seed=6) as kills:
        version = 0
        while version < steps or not kills.has_migrated_a_request():
            version += 1
            new = [Sample([chance.randrange(5, 250) for _ in range(8)], LONGEST) for _ in range(BATCH)]
            running = [asyncio.create_task(sample_of(manager, sample)) for sample in new]
            await asyncio.sleep(0.1)
            await manager.pause_generation(PauseGenerationReqInput(mode="abort"))
            for tensors in buckets(models[version % 2]):
                update = UpdateWeightsFromTensorReqInput(
                    serialized_named_tensors=[pickle.dumps(tensors)], weight_version=str(version)
                )
                done, why = await manager.update_weights_from_tensor(update, None)
                assert done, why
            await manager.flush_cache()
            await manager.continue_generation(ContinueGenerationReqInput())
            await asyncio.gather(*running)
            samples += new
    return {"kills": kills.count, "samples": [dataclasses.asdict(sample) for sample in samples]}


async def main() -> None:
    models = [Path(sys.argv[1]), Path(sys.argv[2])]
    flags = {"restart_backoff": 0.1, "restart_backoff_max": 0.5, "poison_deaths": 5, "max_redirects": 50}
    engine = sglang_kevlar.Engine(
        model_path=str(models[0]), worker_groups=2, random_seed=7, dtype="float32", weight_version="0", **flags
    )
    try:
        print(json.dumps(await train(engine, models, int(sys.argv[3]))))
    finally:
        engine.shutdown()


if __name__ == "__main__":
    asyncio.run(main())
