"""The RL frameworks' real rollout clients, each imported from a checkout named by a variable such as KEVLAR_SLIME.

Mocks stand in for packages that are not installed and that a rollout does not need, such as Ray. AReaL needs some more:
aiofiles, colorlog, flask, hydra-core, lark, orjson, tabulate, tenacity, torchdata. verl needs cachetools, cloudpickle,
codetiming, hydra-core, orjson, ray, tensordict, torchdata.
"""

from __future__ import annotations

import asyncio
import functools
import importlib
import importlib.abc
import importlib.machinery
import itertools
import os
import shutil
import sys
import time
import types
import uuid
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest.mock import MagicMock

from kevlar_testing.clients.trainers import BATCH, LONGEST, OVER, Part, Sample, Trainer

#: AReaL's experiment name and trial name.
TRAINING = ("kevlar", "test")


class Mocks(importlib.abc.MetaPathFinder, importlib.abc.Loader):
    """Imports a mock for each of these packages that is not installed."""

    _packages = ("ray", "megatron", "numba", "datasets", "wandb", "swanlab", "trackio", "tensorboardX", "polars")
    #: Modules that only the SGLang versions of slime and miles have, and packages that grade math answers.
    _packages += ("sglang.srt.entrypoints.openai.encoding_dsv4", "pylatexenc", "sglang_router")

    def find_spec(self, name: str, *_: Any) -> importlib.machinery.ModuleSpec | None:
        mocked = any(f"{name}.".startswith(f"{package}.") for package in self._packages)
        return importlib.machinery.ModuleSpec(name, self, is_package=True) if mocked else None

    def create_module(self, spec: importlib.machinery.ModuleSpec) -> Any:
        return MagicMock(name=spec.name, __version__="1.0")

    def exec_module(self, module: Any) -> None:
        pass


def import_from(checkout: str) -> None:
    sys.path.insert(0, checkout)
    sys.meta_path.append(Mocks())


async def reward(args: Any, sample: Any, **_: Any) -> float:
    return float(len(sample.response))


def reward_of(asked: str, answer: str, asked_ids: list[int], answer_ids: list[int], **_: Any) -> float:
    """`reward` with AReaL's signature."""
    return float(len(answer_ids))


class Arguments(types.SimpleNamespace):
    """A trainer's parsed flags. miles also iterates over them."""

    def __iter__(self) -> Iterator[tuple[str, Any]]:
        return iter(vars(self).items())


class OwnSlime(Trainer):
    name = "slime"

    def __init__(self, url: str, models: list[Path], folder: Path, first_version: int) -> None:
        super().__init__(url, models, folder, first_version)
        import_from(os.environ[f"KEVLAR_{self.name.upper()}"])
        self._rollout = self._import("rollout.sglang_rollout")
        self._own_sample = self._import("utils.types").Sample
        self._host, port = url.removeprefix("http://").split(":")
        self._port = int(port)
        self._args = Arguments(
            hf_checkpoint=str(models[0]), sglang_server_concurrency=64, rollout_num_engines=1, sglang_dp_size=1,
            rollout_temperature=0, rollout_top_p=1.0, rollout_top_k=-1, rollout_max_response_len=LONGEST,
            rollout_stop=None, rollout_stop_token_ids=None, rollout_skip_special_tokens=False, rollout_seed=1,
            n_samples_per_prompt=1, rollout_batch_size=BATCH, over_sampling_batch_size=BATCH * OVER,
            rollout_global_dataset=True, partial_rollout=True, mask_offpolicy_in_partial_rollout=False, group_rm=False,
            dynamic_sampling_filter_path=None, custom_generate_function_path=None, rollout_sample_filter_path=None,
            rollout_all_samples_process_path=None, custom_rm_path=f"{__name__}.reward", rm_type=None, ci_test=False,
            use_rollout_routing_replay=False, use_distributed_post=False, sglang_router_ip=self._host,
            sglang_router_port=self._port, rollout_external=True, rollout_data_transport="object-store",
            rollout_health_check_timeout=60,
        )  # fmt: skip
        self._engine = self._connect()
        self._import("utils.http_utils").init_http_client(self._args)
        own_post, own_get = self._rollout.post, self._rollout.get

        async def post(url: str, payload: Any, **kwargs: Any) -> Any:
            answer = await own_post(url, payload, **kwargs)
            if "input_ids" in payload:
                self._note(payload["input_ids"], answer)
            return answer

        async def get(asked: str) -> Any:  # the router's response
            return {"workers": [{"url": url}]} if asked.endswith("/workers") else await own_get(asked)

        self._rollout.post, self._rollout.get = post, get
        self._partial: list[list[Any]] = []
        self._number = 0

    def _import(self, module: str) -> Any:
        return importlib.import_module(f"{self.name}.{module}")

    def _connect(self) -> Any:
        (info,) = self._import("backends.sglang_utils.external").discover_external_engines(
            [f"{self._host}:{self._port}"]
        )
        assert info.num_gpus == 2
        engine = self._import("backends.sglang_utils.sglang_engine").SGLangEngine(self._args, 0)
        engine.node_rank, engine.server_host, engine.server_port = 0, info.host, info.port
        return engine

    def _note(self, before: list[int], answer: Any) -> None:
        pairs, version = answer["meta_info"]["output_token_logprobs"], answer["meta_info"]["weight_version"]
        self.aborted += answer["meta_info"]["finish_reason"]["type"] == "abort"
        part = Part(version, tuple(before), tuple(each[1] for each in pairs), tuple(each[0] for each in pairs))
        if pairs:
            self.samples.append(Sample([], 0, parts=[part]))

    def _source(self, count: int) -> list[list[Any]]:
        given, self._partial = self._partial[:count], self._partial[count:]
        for _ in range(count - len(given)):
            self._number += 1
            given.append([self._own_sample(index=self._number, prompt=f"def f{self._number}(a, b):\n    ")])
        return given

    async def step(self) -> None:
        output, aborted = await self._rollout.generate_rollout_async(self._args, self._number, self._source)
        for (sample,) in output.samples:
            assert sample.status.value in ("completed", "truncated") and sample.reward
            assert sample.status.value == "completed" or sample.response_length == LONGEST
            assert len(sample.rollout_log_probs) == sample.response_length
        self._partial = aborted + self._partial
        await asyncio.to_thread(self._update, self.publish())

    def _update(self, folder: Path) -> None:
        """As `RayTrainGroup._reload_rollout_weights_from_disk` does."""
        self._engine.pause_generation()
        self._engine.flush_cache()
        self._engine.update_weights_from_disk(model_path=str(folder), weight_version=str(self.version))
        assert self._engine.get_weight_version() == str(self.version)
        shutil.rmtree(folder)
        self._engine.continue_generation()


class OwnMiles(OwnSlime):
    name = "miles"

    def _connect(self) -> Any:
        vars(self._args).update(
            inference_runtime_mut_state=types.SimpleNamespace(engine_count=1, eval_engine_count=0),
            sglang=types.SimpleNamespace(common_value=lambda _: None, models=[]), sglang_model_routers=None,
            use_rollout_indexer_replay=False, chat_template_path=None, dumper_enable=False, dumper_inference=None,
            multimodal_token_space_processing=False, opd_log_prob_top_k=0, opd_top_k_strategy=None, use_opd=False,
            rollout_top_logprobs_num=0, enable_sample_ownership_checker=False, use_sampling_support_replay=False,
            lora_rank=0, lora_adapter_path=None, recompute_logprobs_via_prefill=False, reward_key=None,
            router="miles", custom_agent_function_path=None, rollout_dataset_agent_functions=[],
        )  # fmt: skip
        self._wait = self._import("utils.async_utils").run
        discover = self._import("ray.rollout.external_engine_provider")._discover_external_engine
        info = self._wait(discover(self.url, api_key=None, timeout_seconds=60))
        assert info.num_gpus == 1  # of one replica
        engine = self._import("backends.sglang_utils.sglang_api_client").SGLangApiClient(info.url)
        self._local = str(self._folder / "local")
        self._pull = functools.partial(
            engine.pull_weights, local_checkpoint_dir=self._local, source_dir=str(self._folder), stream_id="0"
        )
        self._wait(self._pull(0))
        return engine

    def _update(self, folder: Path) -> None:
        """As `_reload_engines` of the delta protocol does."""
        self._wait(self._pull(self.version))
        self._wait(self._engine.pause_generation(mode="retract"))
        self._wait(self._engine.flush_cache())
        self._wait(self._engine.update_weights_from_disk(model_path=self._local, weight_version=str(self.version)))
        self._wait(self._engine.continue_generation())


class OwnAreal(Trainer):
    """Samples that an update interrupts continue with the new weights."""

    def __init__(self, url: str, models: list[Path], folder: Path, first_version: int) -> None:
        super().__init__(url, models, folder, first_version)
        import_from(os.environ["KEVLAR_AREAL"])
        from areal.api.cli_args import GenerationHyperparameters, InferenceEngineConfig, NameResolveConfig
        from areal.engine.sglang_remote import RemoteSGLangEngine
        from areal.utils import name_resolve
        from areal.workflow.rlvr import RLVRWorkflow
        from torchdata.stateful_dataloader import StatefulDataLoader
        from transformers import AutoTokenizer

        name_resolve.reconfigure(NameResolveConfig(type="nfs", nfs_record_root=str(folder / "names")))
        os.environ["AREAL_LLM_SERVER_ADDRS"] = url.removeprefix("http://")
        experiment, trial = TRAINING
        config = InferenceEngineConfig(
            backend="sglang:d1", experiment_name=experiment, trial_name=trial, consumer_batch_size=BATCH,
            max_concurrent_rollouts=BATCH * OVER, max_head_offpolicyness=OVER,
        )  # fmt: skip
        self._engine = RemoteSGLangEngine(config)
        self._engine.initialize(train_data_parallel_size=1)
        self._workflow = RLVRWorkflow(
            reward_of,
            GenerationHyperparameters(max_new_tokens=LONGEST, greedy=True, ignore_eos=True),
            AutoTokenizer.from_pretrained(models[0]),
            get_input_ids_fn=lambda prompt, *_: list(prompt),
            data_extract_prompt_fn=lambda data: data["prompt"],
        )
        prompts = [{"prompt": sample.prompt} for sample in self.prompts(BATCH * 100)]
        self._data = StatefulDataLoader(prompts, batch_size=BATCH, collate_fn=list)

    async def step(self) -> None:
        batch = await asyncio.to_thread(self._engine.prepare_batch, self._data, self._workflow, dynamic_bs=True)
        assert len(batch) == BATCH, "AReaL gave a sample up"
        for found in batch:
            tokens, versions, logprobs = (found[key][0].tolist() for key in ("input_ids", "versions", "logprobs"))
            start = versions.count(-1)
            assert len(tokens) - start == LONGEST == found["rewards"]
            sample = Sample(tokens[:start], LONGEST, tokens[start:])
            for version, span in itertools.groupby(versions[start:]):
                end = start + len(list(span))
                part = Part(str(version), tuple(tokens[:start]), tuple(tokens[start:end]), tuple(logprobs[start:end]))
                sample.parts.append(part)
                start = end
            self.aborted += len(sample.parts) - 1
            self.samples.append(sample)
        await asyncio.to_thread(self._update)

    def _update(self) -> None:
        """As `PPOTrainer` and `FSDPEngine._update_weights_from_disk` do."""
        from areal.api import WeightUpdateMeta
        from areal.utils import name_resolve, names

        self.version += 1
        self._engine.pause()
        update = WeightUpdateMeta(type="disk", path=str(self._folder / "weight_update")).with_version(self.version)
        self._engine.pause_generation()
        updated = self._engine.update_weights_from_disk(update)
        shutil.copytree(self.model_of(self.version), update.path)
        name = names.update_weights_from_disk(*TRAINING, self._engine.get_version())
        name_resolve.add(name, str(time.time()), keepalive_ttl=120)
        updated.result()
        self._engine.continue_generation()
        self._engine.set_version(self.version)
        self._engine.resume()

    def close(self) -> None:
        self._engine.destroy()


class OwnVerl(Trainer):
    """verl starts the server through `KevlarReplica`. Samples interrupted by an update resume with the new weights."""

    def __init__(self, url: str, models: list[Path], folder: Path, first_version: int) -> None:
        os.environ["PYTHONPATH"] = ":".join([os.environ["KEVLAR_VERL"], os.environ.get("PYTHONPATH", "")])
        os.environ["VERL_USE_EXTERNAL_MODULES"] = "kevlar_testing.clients.verl_on_cpu,sglang_kevlar.rollouts.verl"
        os.environ["VERL_PLATFORM"] = "cpu"
        os.environ["KEVLAR_VERL_MODELS"] = ":".join(map(str, models))
        sys.path.insert(0, os.environ["KEVLAR_VERL"])
        import ray
        from omegaconf import OmegaConf
        from verl.checkpoint_engine import CheckpointEngineManager
        from verl.workers.rollout.llm_server import FullyAsyncLLMServerClient, LLMServerClient, LLMServerManager

        ray.init(num_cpus=16, num_gpus=2, include_dashboard=False, _node_ip_address="127.0.0.1")
        defaults = Path(os.environ["KEVLAR_VERL"]) / "verl" / "trainer" / "config"
        rollout = OmegaConf.load(defaults / "rollout" / "rollout.yaml")
        model = OmegaConf.load(defaults / "model" / "hf_model.yaml")
        flags = dict(
            attention_backend="torch_native", random_seed=7, enable_memory_saver=False,
            restart_backoff=0.1, restart_backoff_max=0.5, poison_deaths=5, max_redirects=50,
        )  # fmt: skip
        rollout.merge_with(dict(
            name="sglang", nnodes=1, n_gpus_per_node=2, tensor_model_parallel_size=1, data_parallel_size=2,
            dtype="float32", prompt_length=64, response_length=LONGEST, max_num_seqs=64,
            checkpoint_engine={"backend": "files"}, engine_kwargs={"sglang": flags}, gpu_memory_utilization=0.1,
        ))  # fmt: skip
        model.merge_with({"path": str(models[0])})
        config = OmegaConf.create({"actor_rollout_ref": {"rollout": rollout, "model": model}})
        servers = LLMServerManager.create(config)
        (address,) = servers.get_addresses()
        super().__init__(f"http://{address}", models, folder, first_version)
        self._rollout = servers.get_client(FullyAsyncLLMServerClient)
        LLMServerClient.generate = self._noted(LLMServerClient.generate)
        trainers = types.SimpleNamespace(
            world_size=0, execute_checkpoint_engine=lambda *_, **__: [], update_weights=lambda **_: []
        )
        self._weights = CheckpointEngineManager(rollout.checkpoint_engine, trainers, servers.get_replicas())
        self._weights.update_weights(global_steps=first_version)
        self.close = ray.shutdown

    def _noted(self, generate: Any) -> Any:
        """Wrap ``generate``, which requests the remaining tokens of a sample, to record each output."""

        async def noted(client: Any, request_id: str, *, prompt_ids: list[int], **kwargs: Any) -> Any:
            output = await generate(client, request_id, prompt_ids=prompt_ids, **kwargs)
            self.aborted += output.stop_reason == "abort"
            version = str(output.extra_fields["global_steps"])
            part = Part(version, tuple(prompt_ids), tuple(output.token_ids), tuple(output.log_probs))
            if part.tokens:
                self.samples.append(Sample([], 0, parts=[part]))
            return output

        return noted

    async def step(self) -> None:
        running = [asyncio.create_task(self._whole(sample)) for sample in self.prompts(BATCH)]
        await asyncio.sleep(0.1)
        self.version += 1
        await self._weights.update_weights(global_steps=self.version)
        await asyncio.gather(*running)

    async def _whole(self, sample: Sample) -> None:
        """As verl's agent loops do."""
        sampling = {"temperature": 0.0, "top_p": 1.0, "top_k": -1, "repetition_penalty": 1.0, "logprobs": True}
        limits = {"max_tokens": sample.wanted, "ignore_eos": True}
        output = await self._rollout.generate(
            uuid.uuid4().hex, prompt_ids=sample.prompt, sampling_params=sampling | limits
        )
        assert len(output.token_ids) == len(output.log_probs) == sample.wanted and output.stop_reason == "length"
