"""Mock trainers that make the same calls to the server as slime, miles, AReaL and verl, in the same order.

They replace the frameworks' own code, which needs Ray and GPUs. Weights alternate between two checkpoints, so each
token can be verified: `LogprobVerifier` recomputes its log-probability after the same prefix, with the weights of its
version.
"""

from __future__ import annotations

import asyncio
import base64
import itertools
import pickle
import random
import shutil
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx

#: Samples per step, and the maximum number of tokens per sample.
BATCH, LONGEST = 6, 64
#: Oversampling factor: slime requests more samples than it needs, and aborts the rest.
OVER = 2
TOLERANCE = 1e-3
#: Maximum number of attempts per call. slime and miles make as many, one per second.
TRIES = 60

Answer = dict[str, Any]


@dataclass(frozen=True)
class Part:
    """Consecutive tokens that were generated with one weight version."""

    version: str
    before: tuple[int, ...]
    tokens: tuple[int, ...]
    logprobs: tuple[float, ...]


@dataclass
class Sample:
    prompt: list[int]
    wanted: int
    tokens: list[int] = field(default_factory=list)
    parts: list[Part] = field(default_factory=list)

    @property
    def missing(self) -> int:
        return self.wanted - len(self.tokens)

    def add(self, answer: Answer, version: str | None = None) -> str:
        """Append the response to the sample, as RL frameworks do, and return its finish reason. ``version``: the
        trainer's own name for the weight version."""
        meta = answer["meta_info"]
        pairs = meta.get("output_token_logprobs") or []
        tokens, logprobs = [each[1] for each in pairs], [each[0] for each in pairs]
        assert tokens == answer["output_ids"], f"log-probabilities are of other tokens: {answer}"
        spans = meta.get("weight_versions") or [{"version": meta["weight_version"], "start": 0, "end": len(tokens)}]
        assert [span["end"] for span in spans][-1] == len(tokens), f"{spans} for {len(tokens)} tokens"
        for span in spans if tokens else []:
            start, end = span["start"], span["end"]
            before = tuple(self.prompt + self.tokens + tokens[:start])
            name = span["version"] if version is None else version
            self.parts.append(Part(name, before, tuple(tokens[start:end]), tuple(logprobs[start:end])))
        self.tokens += tokens
        reason: str = meta["finish_reason"]["type"]
        assert reason == "abort" or not self.missing, f"{reason} after {len(self.tokens)} of {self.wanted}"
        return reason


class Trainer:
    """Base class of the mock trainers."""

    def __init__(self, url: str, models: list[Path], folder: Path, first_version: int = 1) -> None:
        self.url = url
        self._client = httpx.AsyncClient(base_url=url, timeout=None)
        self._models, self._folder = models, folder
        self._random = random.Random(5)
        self.version = first_version
        self.samples: list[Sample] = []
        self.steps = self.repeated = self.aborted = 0

    async def post(self, path: str, **body: Any) -> Any:
        for _ in range(TRIES):
            try:
                response = await self._client.post(path, json=body)
                response.raise_for_status()
                return response.json() if response.content else None
            except httpx.HTTPError as error:
                self.repeated += 1
                last = f"{path}: {error} {getattr(getattr(error, 'response', None), 'text', '')}"
                await asyncio.sleep(0.1)
        raise AssertionError(last)

    def prompts(self, count: int) -> Iterator[Sample]:
        for _ in range(count):
            prompt = [self._random.randrange(5, 250) for _ in range(8)]
            yield Sample(prompt, self._random.randrange(LONGEST // 4, LONGEST))

    def model_of(self, version: int) -> Path:
        return self._models[version % 2]

    def publish(self) -> Path:
        """Write the next weight version to a new folder, and return the folder."""
        self.version += 1
        folder = self._folder / f"weight_v{self.version:06d}"
        shutil.copytree(self.model_of(self.version), folder)
        return folder

    async def flush(self) -> None:
        for _ in range(TRIES):
            if (await self._client.get("/flush_cache")).status_code == 200:
                return
            await asyncio.sleep(0.1)
        raise AssertionError("the cache cannot be flushed")

    async def generate(self, sample: Sample, **fields: Any) -> str:
        sampling = {"temperature": 0, "max_new_tokens": sample.missing, "ignore_eos": True}
        asked = {"input_ids": sample.prompt + sample.tokens, "sampling_params": sampling, "return_logprob": True}
        reason = sample.add(await self.post("/generate", **asked, **fields))
        self.aborted += reason == "abort"
        return reason

    async def step(self) -> None:
        raise NotImplementedError

    def close(self) -> None:
        """Stop the trainer's background work."""


class Slime(Trainer):
    """`--rollout-external-engine-addrs`, `--update-weight-transport disk`, `--partial-rollout`."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._partial: list[Sample] = []

    async def step(self) -> None:
        rest, self._partial = self._partial, []
        asked = [*rest, *self.prompts(BATCH * OVER - len(rest))]
        running = {asyncio.create_task(self.generate(sample)): sample for sample in asked}
        whole = 0
        while whole < BATCH:
            done, _ = await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
            for task in done:
                assert task.result() == "length"
                self.samples.append(running.pop(task))
                whole += 1
        while True:
            await self.post("/abort_request", abort_all=True)
            loads = (await self._client.get("/v1/loads?include=core")).json()["loads"]
            if not sum(load["num_running_reqs"] + load["num_waiting_reqs"] for load in loads):
                break
            await asyncio.sleep(0.1)
        for task, sample in running.items():
            await task
            (self._partial if sample.missing else self.samples).append(sample)
        await self._update()

    async def _update(self) -> None:
        folder = self.publish()
        await self.post("/pause_generation")
        await self.flush()
        await self.post("/update_weights_from_disk", model_path=str(folder), weight_version=str(self.version))
        assert (await self._client.get("/model_info")).json()["weight_version"] == str(self.version)
        shutil.rmtree(folder)
        await self.post("/continue_generation")


class Miles(Trainer):
    """External engines, `disk-delta`: samples continue across an update. Each request names its version."""

    async def step(self) -> None:
        wish = {"min_version": self.version}
        samples = list(self.prompts(BATCH))
        running = [asyncio.create_task(self.generate(sample, weight_version=wish)) for sample in samples]
        self.publish()
        local = str(self._folder / "local")
        pull = {"source_dir": str(self._folder), "local_checkpoint_dir": local, "target_version": self.version}
        await self.post("/pull_weights", **pull)
        await self.post("/pause_generation", mode="retract")
        await self.flush()
        await self.post("/update_weights_from_disk", model_path=local, weight_version=str(self.version))
        await self.post("/continue_generation")
        await asyncio.gather(*running)
        self.samples += samples


class Strict(Trainer):
    """Repeats no call, so any error fails its step. It updates from disk under running samples, in each pause mode."""

    #: None: it does not pause, so the update waits for the samples
    MODES = ("retract", "in_place", "abort", None)

    async def post(self, path: str, **body: Any) -> Any:
        response = await self._client.post(path, json=body)
        assert response.status_code == 200, f"step {self.steps}, {path}: {response.status_code} {response.text}"
        return response.json() if path == "/generate" else None

    @property
    def mode(self) -> str | None:
        return self.MODES[self.steps % len(self.MODES)]

    async def step(self) -> None:
        samples, old = list(self.prompts(BATCH)), str(self.version)
        running = [asyncio.create_task(self.generate(sample)) for sample in samples]
        await asyncio.wait(running, return_when=asyncio.FIRST_COMPLETED)
        await self._update()
        await asyncio.gather(*running)
        assert self.mode == "abort" or not any(sample.missing for sample in samples)
        await asyncio.gather(*(self.generate(sample) for sample in samples if sample.missing))
        for sample in samples:
            versions = [part.version for part in sample.parts]
            assert versions in ([old], [old, str(self.version)], [str(self.version)]), f"step {self.steps}: {versions}"
        if self.mode == "in_place":
            # The later tokens have attended to KV of the old weights, which is still cached.
            await self.post("/flush_cache?timeout=60")
            for sample in samples:
                sample.parts = [part for part in sample.parts if part.version == old]
        self.samples += samples

    async def _update(self) -> None:
        previous, folder = self._folder / f"weight_v{self.version:06d}", self.publish()
        if self.mode is not None:
            await self.post("/pause_generation", mode=self.mode)
        if self.mode == "retract":
            await self.post("/flush_cache")
        update = {"model_path": str(folder), "weight_version": str(self.version)}
        await self.post("/update_weights_from_disk", **update, flush_cache=self.mode != "in_place")
        assert (await self._client.get("/model_info")).json()["weight_version"] == str(self.version)
        shutil.rmtree(previous, ignore_errors=True)
        if self.mode is not None:
            await self.post("/continue_generation")


class Colocated(Trainer):
    """Shares the server's devices, as slime and verl can.

    It takes over the device memory between rollouts, and sends one weight payload per rank.
    """

    async def step(self) -> None:
        samples = list(self.prompts(BATCH))
        await asyncio.gather(*map(self.generate, samples))
        self.samples += samples
        await self.flush()
        await self.post("/release_memory_occupation", tags=None)
        self.version += 1
        await self.post("/resume_memory_occupation", tags=["weights"])
        for tensors in buckets(self.model_of(self.version)):
            payload = base64.b64encode(pickle.dumps(tensors)).decode()
            ranks = (await self._client.get("/server_info")).json()["num_gpus"]
            part = {"serialized_named_tensors": [payload] * ranks, "load_format": None, "flush_cache": False}
            await self.post("/update_weights_from_tensor", **part, weight_version=str(self.version))
        await self.post("/resume_memory_occupation", tags=["kv_cache", "cuda_graph"])


def buckets(model: Path) -> Iterator[list[tuple[str, Any]]]:
    from safetensors.torch import load_file

    tensors = (item for file in sorted(model.glob("*.safetensors")) for item in load_file(file).items())
    while bucket := list(itertools.islice(tensors, 16)):
        yield bucket


class Areal(Trainer):
    """`AREAL_LLM_SERVER_ADDRS`, with weights on disk. It tracks versions itself, and resumes aborted samples."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._may_ask = asyncio.Event()
        self._may_ask.set()

    async def step(self) -> None:
        samples = list(self.prompts(BATCH))
        running = [asyncio.create_task(self._whole(sample)) for sample in samples]
        await asyncio.sleep(0.1)
        self._may_ask.clear()
        await self.post("/pause_generation")
        await asyncio.sleep(0.2)  # a real update takes longer than the aborts
        folder = self.publish()
        await self.post("/update_weights_from_disk", model_path=str(folder), abort_all_requests=True)
        shutil.rmtree(folder)
        await self.post("/continue_generation")
        self._may_ask.set()
        await asyncio.gather(*running)
        self.samples += samples

    async def _whole(self, sample: Sample) -> None:
        while sample.missing:
            await self._may_ask.wait()
            sampling = {"temperature": 0.0, "max_new_tokens": sample.missing, "ignore_eos": True, "top_p": 1.0}
            asked = {"input_ids": sample.prompt + sample.tokens, "sampling_params": sampling, "image_data": []}
            answer = await self.post("/generate", **asked, return_logprob=True, stream=False)
            self.aborted += sample.add(answer, str(self.version)) == "abort"


class Verl(Trainer):
    """verl's replica and checkpoint engine, on separate devices. The replica uses the server like an SGLang Engine."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        from sglang_cpu import torchvision_shim

        torchvision_shim.install()
        from sglang.srt.managers import io_struct

        from sglang_kevlar.rollouts.engine_over_http import EngineOverHttp

        self._requests = io_struct
        self._engine = EngineOverHttp(self.url, lambda _: None)

    async def step(self) -> None:
        samples = list(self.prompts(BATCH))
        running = [asyncio.create_task(self._whole(sample)) for sample in samples]
        await asyncio.sleep(0.1)
        requests, engine = self._requests, self._engine
        await engine.pause_generation(requests.PauseGenerationReqInput(mode="abort"))
        await engine.release_memory_occupation(requests.ReleaseMemoryOccupationReqInput(tags=["kv_cache"]), None)
        self.version += 1
        ranks = (await self._client.get("/server_info")).json()["num_gpus"]
        for tensors in buckets(self.model_of(self.version)):
            part = base64.b64encode(pickle.dumps(tensors)).decode()
            update = {"serialized_named_tensors": [part] * ranks, "load_format": None, "flush_cache": True}
            response = await self._client.post("/update_weights_from_tensor", json=update)
            response.raise_for_status()  # verl does not retry this call
        await self.flush()
        await engine.update_weight_version(new_version=str(self.version), abort_all_requests=False)
        await engine.resume_memory_occupation(requests.ResumeMemoryOccupationReqInput(tags=["kv_cache"]), None)
        await engine.flush_cache()
        await engine.continue_generation(requests.ContinueGenerationReqInput())
        await asyncio.gather(*running)
        self.samples += samples

    async def _whole(self, sample: Sample) -> None:
        while sample.missing:
            request = self._requests.GenerateReqInput(
                rid="again",
                input_ids=sample.prompt + sample.tokens,
                sampling_params={"temperature": 0.0, "max_new_tokens": sample.missing, "ignore_eos": True},
                return_logprob=True,
            )
            self.aborted += sample.add(await anext(self._engine.generate_request(request, None))) == "abort"


class Broadcaster(Trainer):
    """slime and AReaL without a disk, with Gloo in place of NCCL: the process group is created only once."""

    #: A test process may have several trainers, and torch requires unique process group names.
    _names = (f"slime-pp_{number}" for number in itertools.count())
    _name = ""
    _group: Any = None

    async def step(self) -> None:
        if self._group is None:
            await self.connect()
        samples = list(self.prompts(BATCH))
        running = [asyncio.create_task(self.generate(sample)) for sample in samples]
        await asyncio.sleep(0.1)
        await self.post("/pause_generation", mode="retract")
        await self.flush()
        await self.update()
        await self.post("/continue_generation")
        await asyncio.gather(*running)
        self.samples += samples

    async def once(self, path: str, **body: Any) -> str:
        """POST without retries: a collective call cannot be repeated once the trainer has taken part in it."""
        response = await self._client.post(path, json=body)
        assert response.status_code == 200, response.text
        return str(response.json()["message"])

    async def connect(self) -> None:
        from sglang_cpu import torchvision_shim

        torchvision_shim.install()
        from sglang.srt.utils import init_custom_process_group

        from kevlar_testing.ports import free_port

        self._name = next(self._names)
        port, ranks = free_port(), (await self._client.get("/server_info")).json()["num_gpus"]
        place = {"world_size": 1 + ranks, "group_name": self._name, "backend": "gloo"}
        at = {"master_address": "127.0.0.1", "master_port": port}
        joining = asyncio.create_task(self.once("/init_weights_update_group", **at, rank_offset=1, **place))
        url = f"tcp://127.0.0.1:{port}"
        self._group = await asyncio.to_thread(init_custom_process_group, init_method=url, rank=0, **place)
        assert (await joining).startswith("Succeeded to initialize custom process group.")

    async def update(self, meanwhile: Callable[[], None] = lambda: None) -> None:
        """``meanwhile`` is called while the server waits for the first tensors."""
        self.version += 1
        for bucket in buckets(self.model_of(self.version)):
            tensors = [tensor for _, tensor in bucket]
            said = {"names": [name for name, _ in bucket], "shapes": [list(tensor.shape) for tensor in tensors]}
            said |= {"dtypes": [str(tensor.dtype).removeprefix("torch.") for tensor in tensors]}
            asking = asyncio.create_task(
                self.once(
                    "/update_weights_from_distributed",
                    **said,
                    group_name=self._name,
                    weight_version=str(self.version),
                )
            )
            await asyncio.sleep(0.05)
            meanwhile()
            await asyncio.to_thread(self._broadcast, tensors)
            assert (await asking).startswith("Succeeded to update parameter online.")

    def _broadcast(self, tensors: list[Any]) -> None:
        import torch

        sent = [torch.distributed.broadcast(each, 0, group=self._group, async_op=True) for each in tensors]
        for each in sent:
            each.wait()


class Publisher(Trainer):
    """Sends no update requests: it publishes weight versions in a folder, and requests samples by version."""

    async def step(self) -> None:
        self.publish()
        marker = self._folder / "latest.new"
        marker.write_text(f"run/weight_v{self.version:06d}\n")
        marker.rename(self._folder / "latest")
        samples = list(self.prompts(BATCH))
        waits = {"exact_version": self.version, "wait": 60}
        repeats = {"min_version": self.version}
        asking = [self.generate(one, weight_version=waits if one is samples[0] else repeats) for one in samples]
        await asyncio.gather(*asking)
        versions = {part.version for sample in samples for part in sample.parts}
        assert versions == {str(self.version)}, f"asked for version {self.version}, got {versions}"
        self.samples += samples


class LogprobVerifier:
    """Asks a failure-free server for the probability of each sampled token, under the weights of that token's
    version."""

    def __init__(self, url: str, models: list[Path]) -> None:
        self._client = httpx.Client(base_url=url, timeout=120)
        self._models = models

    def check(self, samples: list[Sample]) -> int:
        """Verify the samples, and return the number of verified tokens."""
        parts = {
            (int(part.version) % 2, tuple(part.before), tuple(part.tokens)): part
            for each in samples
            for part in each.parts
        }
        for number, model in enumerate(self._models):
            update = {"model_path": str(model), "weight_version": f"judged {number}"}
            assert self._client.post("/update_weights_from_disk", json=update).status_code == 200
            for (content, _, _), part in parts.items():
                if content == number:
                    self._judge(part)
        return sum(len(part.tokens) for part in parts.values())

    def _judge(self, part: Part) -> None:
        asked = {
            "input_ids": [*part.before, *part.tokens],
            "sampling_params": {"max_new_tokens": 1, "temperature": 0},
            "return_logprob": True,
            "logprob_start_len": len(part.before) - 1,
            "top_logprobs_num": 1,
        }
        meta = self._client.post("/generate", json=asked).json()["meta_info"]
        count = len(part.tokens)
        given, best = meta["input_token_logprobs"][-count:], meta["input_top_logprobs"][-count:]
        for position, (logprob, (expected, _, _), top) in enumerate(zip(part.logprobs, given, best, strict=True)):
            where = f"token {position} of {count}, version {part.version}"
            assert abs(logprob - expected) < TOLERANCE, f"{where}: {logprob} is not {expected}"
            assert expected > top[0][0] - TOLERANCE, f"{where}: another token is more likely"
