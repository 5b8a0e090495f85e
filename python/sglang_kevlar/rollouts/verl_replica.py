"""verl's own replica for SGLang, with a server of SGLang-Kevlar in place of the engine that verl starts.

So the launch gives back what verl's does. Flags, answers and updates of weights are made by verl's code.
"""

from __future__ import annotations

import asyncio
import dataclasses
import logging
import pickle
import threading
from concurrent.futures import Future
from typing import Any

import ray

from sglang_kevlar.config import cli as config
from sglang_kevlar.rollouts.engine_over_http import EngineOverHttp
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
    """Stands for SGLang's `ServerArgs`. verl's launch looks at its fields, calls it with all flags, and ends there."""

    enable_weights_cpu_backup: bool

    def __init__(self, **flags: Any) -> None:
        self.flags = flags
        raise self


class KevlarHttpServer(SGLangHttpServer):
    """The actor that stands for the server. The server ends with it."""

    config: Any

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        # Over HTTP, routed experts come as text, which verl reads only from a server that has a tokenizer.
        self.config = dataclasses.replace(self.config, skip_tokenizer_init=False)

    async def launch_server(self, master_address: str | None = None, master_port: int | None = None) -> None:
        flags = await self._flags()
        host = f"[{self._server_address}]" if ":" in self._server_address else self._server_address
        self._server_port, _ = get_free_port(self._server_address)
        url = f"http://{host}:{self._server_port}"
        address = {"host": self._server_address, "port": self._server_port}
        await _start(config.engine_flags({**flags, **address}), url)
        self.tokenizer_manager = EngineOverHttp(url, self._note_version)

    async def _flags(self) -> dict[str, Any]:
        async_sglang_server.ServerArgs = _Flags
        try:
            await super().launch_server()
        except _Flags as asked:
            flags = asked.flags
        else:
            raise RuntimeError("this verl starts SGLang in a way that SGLang-Kevlar does not know; use verl 0.9.1")
        if not flags.get("enable_dp_attention"):
            # Each of them is a worker group with the whole model, and verl counts the ranks of all.
            flags["tp_size"] //= flags["dp_size"]
            flags["ep_size"] = min(flags["ep_size"], flags["tp_size"])
        return flags

    async def set_global_steps(self, global_steps: int) -> None:
        await self.tokenizer_manager.update_weight_version(new_version=str(global_steps), abort_all_requests=False)

    def _note_version(self, answer: dict[str, Any]) -> None:
        """verl puts `global_steps` into the answer at once. An answer may come later than the next update."""
        version = answer["meta_info"].get("weight_version", "")
        self.global_steps = int(version) if version.isdecimal() else None


class KevlarReplica(SGLangReplica):
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        if self.nnodes > 1:
            raise ValueError(
                f"a server of SGLang-Kevlar has the GPUs of one node: tensor_model_parallel_size x data_parallel_size "
                f"must be at most {self.gpus_per_node}, got {self.world_size}"
            )
        self.server_class = ray.remote(KevlarHttpServer)


async def _start(flags: list[str], url: str) -> None:
    """Returns when the server is healthy. Raises `started.ServerFailed`."""
    healthy: Future[None] = Future()

    def serve() -> None:
        try:
            embedded.serve(flags, f"{url}/health", lambda: healthy.set_result(None))
            raise embedded.ServerFailed("the server was ended")
        except Exception as error:
            if healthy.done():
                logger.error("%s: %s", url, error)
            else:
                healthy.set_exception(error)

    threading.Thread(target=serve, daemon=True).start()
    await asyncio.wrap_future(healthy)


class _Adapter(AsyncHttpServerAdapter):
    """Sends weights to the server. verl made its class for an older SGLang, whose engines have fewer methods."""

    async def begin_weight_update(self, selector: str = "all") -> None:
        """The server begins and ends each update itself."""

    async def end_weight_update(self) -> None:
        """As above."""

    def serialize_tensors_per_rank(self, tensors: list[tuple[str, Any]], load_format: str | None) -> list[bytes]:
        """SGLang 1.0 asks the engine for the payloads. Each tensor has a handle for each rank."""
        return [pickle.dumps(tensors)] * len(tensors[0][1].values)

    async def update_weights_from_tensor(self, req: Any) -> Any:
        """verl gives each rank the handles for all, and a rank takes the one with its number in its worker group. So
        each group gets only those of its own GPUs."""
        size = (await self._make_async_request("server_info", method="GET"))["tp_size"]
        parts = req.serialized_named_tensors
        tensors = pickle.loads(parts[0])
        for first in range(0, len(parts), size):
            group = slice(first, first + size)
            own = [(name, dataclasses.replace(each, values=each.values[group])) for name, each in tensors]
            parts[group] = [pickle.dumps(own)] * size
        return await super().update_weights_from_tensor(req)


sglang_rollout.AsyncHttpServerAdapter = _Adapter
