"""verl's SGLang replica, with an SGLang-Kevlar server instead of the engine that verl would start.

The launch returns what verl's does. verl's own code builds the flags, the outputs and the weight updates.
"""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import logging
import pickle
import threading
from collections.abc import AsyncIterator, Mapping
from concurrent.futures import Future
from typing import Any

import aiohttp
import ray

from sglang_kevlar.config import cli as config
from sglang_kevlar.config.addresses import join_address
from sglang_kevlar.rollouts.engine_over_http import EngineOverHttp
from sglang_kevlar.runtime import launch_secret
from sglang_kevlar.runtime.launcher import embedded
from sglang_kevlar.upstream.adapter import trainer_api

trainer_api.prepare_for_verl()

from verl.utils.net_utils import get_free_port  # noqa: E402
from verl.workers.rollout.sglang_rollout import async_sglang_server, sglang_rollout  # noqa: E402
from verl.workers.rollout.sglang_rollout.async_sglang_server import SGLangHttpServer, SGLangReplica  # noqa: E402
from verl.workers.rollout.sglang_rollout.http_server_engine import AsyncHttpServerAdapter  # noqa: E402
from verl.workers.rollout.sglang_rollout.sglang_rollout import ServerAdapter  # noqa: E402

__all__ = ["KevlarReplica", "ServerAdapter"]

logger = logging.getLogger(__name__)


@dataclasses.dataclass(init=False, eq=False)
class _Flags(Exception):
    """Replaces SGLang's `ServerArgs` to capture flags. verl's launch inspects its fields, calls it, and aborts
    there."""

    enable_weights_cpu_backup: bool

    def __init__(self, **flags: Any) -> None:
        self.flags = flags
        raise self


class KevlarHttpServer(SGLangHttpServer):
    """The Ray actor that owns the server. The server exits with the actor."""

    config: Any

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # Over HTTP, routed experts arrive as text, which verl decodes only if the server has a tokenizer.
        self.config = dataclasses.replace(self.config, skip_tokenizer_init=False)

    async def launch_server(self, master_address: str | None = None, master_port: int | None = None) -> None:
        flags = await self._flags()
        self._server_port, _ = get_free_port(self._server_address)
        url = f"http://{join_address(self._server_address, self._server_port)}"
        address = {"host": self._server_address, "port": self._server_port}
        await _start(config.engine_flags({**flags, **address}), url)
        self.tokenizer_manager = EngineOverHttp(url, self._note_version)

    async def _flags(self) -> dict[str, Any]:
        async_sglang_server.ServerArgs = _Flags
        try:
            await super().launch_server()
        except _Flags as captured:
            flags = captured.flags
        else:
            raise RuntimeError("this verl starts SGLang in a way that SGLang-Kevlar does not know; use verl 0.9.1")
        if not flags.get("enable_dp_attention"):
            # Each DP replica is a worker group with the whole model, whereas verl's tp_size counts the ranks of all.
            flags["tp_size"] //= flags["dp_size"]
            flags["ep_size"] = min(flags["ep_size"], flags["tp_size"])
        return flags

    async def set_global_steps(self, global_steps: int) -> None:
        await self.tokenizer_manager.update_weight_version(new_version=str(global_steps), abort_all_requests=False)

    def _note_version(self, output: dict[str, Any]) -> None:
        """Take `global_steps` from the response, which may arrive after the next update. verl reads it right away."""
        version = output["meta_info"].get("weight_version", "")
        self.global_steps = int(version) if version.isdecimal() else None


class KevlarReplica(SGLangReplica):
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if self.nnodes > 1:
            raise ValueError(
                f"an SGLang-Kevlar server is limited to one node: tensor_model_parallel_size x data_parallel_size "
                f"must be at most {self.gpus_per_node}, got {self.world_size}"
            )
        self.server_class = ray.remote(KevlarHttpServer)


async def _start(flags: list[str], url: str) -> None:
    """Start the server, and return when it is healthy. Raises `embedded.ServerFailed`."""
    healthy: Future[None] = Future()

    def serve() -> None:
        try:
            embedded.serve(flags, f"{url}/health", lambda: healthy.set_result(None))
            raise embedded.ServerFailed("the server was stopped")
        except Exception as error:
            if healthy.done():
                logger.error("%s: %s", url, error)
            else:
                healthy.set_exception(error)

    threading.Thread(target=serve, daemon=True).start()
    await asyncio.wrap_future(healthy)


class _Adapter(AsyncHttpServerAdapter):
    """Sends weights to the server. verl's class targets an older SGLang, whose engine has fewer methods."""

    #: Empty until the launch's secret has been found, which needs a frontend that listens.
    _headers: Mapping[str, str] = {}

    @contextlib.asynccontextmanager
    async def _get_session(self) -> AsyncIterator[aiohttp.ClientSession]:
        """verl opens a session for each attempt of each call."""
        if not self._headers:
            url = f"http://{self.server_args.host}:{self.server_args.port}"
            self._headers = await asyncio.to_thread(launch_secret.headers_for, url)
        async with super()._get_session() as session:
            session.headers.update(self._headers)
            yield session

    async def begin_weight_update(self, selector: str = "all") -> None:
        """No-op: the server begins and ends each update itself."""

    async def end_weight_update(self) -> None:
        """No-op, like `begin_weight_update`."""

    def serialize_tensors_per_rank(self, tensors: list[tuple[str, Any]], load_format: str | None) -> list[bytes]:
        """SGLang asks the engine for the payloads. Each tensor has a handle for each rank."""
        return [pickle.dumps(tensors)] * len(tensors[0][1].values)

    async def update_weights_from_tensor(self, req: Any) -> Any:
        """Give each worker group only the handles of its own GPUs.

        verl sends every rank the handles of all ranks, and a rank picks by its index within its worker group.
        """
        size = (await self._make_async_request("server_info", method="GET"))["tp_size"]
        payloads = req.serialized_named_tensors
        tensors = pickle.loads(payloads[0])
        for first in range(0, len(payloads), size):
            group = slice(first, first + size)
            group_tensors = [
                (name, dataclasses.replace(tensor, values=tensor.values[group])) for name, tensor in tensors
            ]
            payloads[group] = [pickle.dumps(group_tensors)] * size
        return await super().update_weights_from_tensor(req)


sglang_rollout.AsyncHttpServerAdapter = _Adapter
