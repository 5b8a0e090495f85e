"""Silent corruption, written into a server's memory from outside, and clients that keep requesting one prefix."""

from __future__ import annotations

import itertools
import json
import os
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

import httpx
import numpy as np
import torch

from kevlar_testing.e2e.server import Server
from sglang_kevlar.chaos.processes import send_command
from sglang_kevlar.config.plan import Paths
from sglang_kevlar.kv.persistent.memory import PoolMemory
from sglang_kevlar.kv.persistent.namespaces import NAMESPACES_BYTES, NamespaceTable
from sglang_kevlar.kv.persistent.page_hashes import PageHashTable, rows_of
from sglang_kevlar.weights.rank import persistent_host

TIMEOUT_S = 300.0
#: The first finding starts a calibration of 128 decode steps. With SmolLM2 under load, each step takes seconds.
AUDIT_TIMEOUT_S = 1200.0


def paths_of(server: Server, group: int = 0) -> Paths:
    arguments = Path(f"/proc/{server.group(group)['pids']['supervisor']}/cmdline").read_bytes().decode().split("\0")
    return Paths(arguments[arguments.index("--run-dir") + 1])


def inject(server: Server, group: int, command: Any) -> None:
    """Needs --allow-chaos. A remote group must be in its first epoch, because its own launcher numbers groups and
    epochs independently."""
    status = server.group(group)
    place = (group, status["epoch"]) if status["link"] == "local" else (0, 1)
    send_command(paths_of(server, group).channel(*place, "chaos0"), command)


class CachedKv:
    """The KV of some tokens in the persistent pool of a group with one rank, --page-size 1 and --keep-kv on."""

    def __init__(self, server: Server, group: int, tokens: Sequence[int], dtype: torch.dtype) -> None:
        info = server.get("/server_info").json()
        config = json.loads((Path(info["model_path"]) / "config.json").read_text())
        head = config.get("head_dim") or config["hidden_size"] // config["num_attention_heads"]
        row_bytes, slots = config["num_key_value_heads"] * head * dtype.itemsize, info["max_total_num_tokens"] + 1
        # The pieces are taken in the rank's order. SGLang allocates a layer's keys and values as one tensor.
        memory = PoolMemory(paths_of(server).pool(group, 0), in_use=True)
        pieces = [memory.take(2 * slots * row_bytes, "") for _ in range(config["num_hidden_layers"])]
        layers = [torch.frombuffer(piece, dtype=dtype).view(2, slots, -1) for piece in pieces]
        #: the keys of all layers, and then their values
        self.buffers = [layer[half] for half in range(2) for layer in layers]
        table = PageHashTable(memory.take, slots, 1)
        namespaces = NamespaceTable(memory.take(NAMESPACES_BYTES, "")).read()
        memory.close()
        root = next(root for root, namespace in namespaces.items() if namespace[1:] == (None, None))
        self.slots = torch.from_numpy(table.paths([root]).along(root, rows_of(np.array(tokens, np.int64), 1, 0)))
        assert len(self.slots) == len(tokens), f"group {group} has the KV of {len(self.slots)} tokens only"

    def fill_with_noise(self, layer: int | None = None) -> None:
        random = torch.Generator().manual_seed(0)
        for buffer in self.buffers if layer is None else self.buffers[layer :: len(self.buffers) // 2]:
            values = buffer[self.slots].float()
            buffer[self.slots] = (torch.randn(values.shape, generator=random) * values.std()).to(buffer.dtype)

    def zero_first_page(self) -> None:
        for buffer in self.buffers:
            buffer[self.slots[:16]] = 0

    def copy_second_half_from(self, other: CachedKv) -> None:
        half = len(self.slots) // 2
        for buffer, foreign in zip(self.buffers, other.buffers, strict=True):
            buffer[self.slots[half:]] = foreign[other.slots[half : len(self.slots)]]


def zero_shared_weights(server: Server, name: str) -> None:
    """Overwrite a tensor in the memory that all groups and warm standbys of the server map."""
    file = os.open(paths_of(server).shared_weights(0, 0), os.O_RDWR)
    try:
        head = persistent_host._head(file)
        tensor = next(each for each in head.layout.tensors if each.name.endswith(name))
        begin = persistent_host._Offsets([size for size, _ in head.checksums]).begins[tensor.storage]
        os.pwrite(file, bytes(tensor.extent), begin + tensor.offset)
    finally:
        os.close(file)


def audit(server: Server) -> list[dict]:
    response = httpx.post(f"{server.admin_url}/kevlar/audit", timeout=AUDIT_TIMEOUT_S)
    assert response.status_code == 200, response.text
    return response.json()["audits"]


def findings(server: Server) -> list[dict]:
    return httpx.get(f"{server.admin_url}/kevlar/audit", timeout=TIMEOUT_S).json()["findings"]


def wait_repaired(server: Server, earlier: int = 0, timeout: float = TIMEOUT_S) -> list[dict]:
    """Returns the findings after the first ``earlier`` ones, when there are any and all are repaired."""

    def are_repaired(status: dict) -> bool:
        return {each["state"] for each in status["integrity"]["findings"][earlier:]} == {"repaired"}

    server.wait(are_repaired, "the repair", timeout)
    return findings(server)[earlier:]


def events(server: Server, name: str) -> list[dict]:
    lines = (line for line in server.log.read_text().splitlines() if f'{{"event":"{name}"' in line)
    return [json.loads(line[line.index("{") :]) for line in lines]


@dataclass
class Response:
    rid: str
    prompt: int
    began: float
    output_ids: list[int]
    #: logprobs of the prompt's last tokens
    logprobs: list[float]
    meta_info: dict


_rids = itertools.count()


def generate(url: str, prompts: Sequence[list[int]], number: int, new_tokens: int, **fields: Any) -> Response:
    rid, began, prompt = f"client-{next(_rids)}", time.monotonic(), prompts[number]
    body = {"rid": rid, "input_ids": prompt, "return_logprob": True, "logprob_start_len": max(0, len(prompt) - 33)}
    body["sampling_params"] = {"max_new_tokens": new_tokens, "temperature": 0, "ignore_eos": True}
    response = httpx.post(f"{url}/generate", json=body | fields, timeout=TIMEOUT_S)
    assert response.status_code == 200, response.text
    meta_info = response.json()["meta_info"]
    logprobs = [each[0] for each in meta_info.get("input_token_logprobs", [])[1:]]
    return Response(rid, number, began, response.json()["output_ids"], logprobs, meta_info)


class Clients:
    """Threads, each of which calls ``send`` with 0, 1, 2 and so on until the block ends."""

    def __init__(self, count: int, send: Callable[[int], Any]) -> None:
        self.responses: list[Any] = []
        self._send, self._numbers = send, itertools.count()
        self._errors: list[BaseException] = []
        self._ending = threading.Event()
        self._threads = [threading.Thread(target=self._run) for _ in range(count)]

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, error: type | None, *_: object) -> None:
        self._ending.set()
        for thread in self._threads:
            thread.join()
        assert error is not None or not self._errors, self._errors

    def _run(self) -> None:
        try:
            while not self._ending.is_set():
                self.responses.append(self._send(next(self._numbers)))
        except BaseException as error:
            self._errors.append(error)

    def next_responses(self, count: int) -> list[Response]:
        """Wait for ``count`` responses to requests that begin from now on."""
        since = time.monotonic()
        while len(later := [each for each in self.responses if each.began > since]) < count:
            assert not self._errors and time.monotonic() < since + TIMEOUT_S, self._errors
            time.sleep(0.05)
        return later
