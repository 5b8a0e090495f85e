"""Every control call of a server, with valid and invalid bodies, and random sequences of these calls."""

from __future__ import annotations

import base64
import pickle
import random
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import httpx
import torch

from kevlar_testing.e2e.server import Server
from sglang_cpu import torchvision_shim

torchvision_shim.install()


#: seconds after which the next call is made: some calls wait for running requests, or for a later call
TIMEOUT_S = 1.5


@dataclass(frozen=True)
class Call:
    path: str
    body: dict[str, Any] | None = None
    method: str = "POST"
    #: whether the call is meant to abort running requests
    aborts: bool = False

    def send(self, url: str, patience: float = TIMEOUT_S) -> int | None:
        """Returns the HTTP status, or None after a timeout."""
        try:
            return httpx.request(self.method, url + self.path, json=self.body, timeout=patience).status_code
        except httpx.TimeoutException:
            return None

    def __str__(self) -> str:
        return f"{self.path} {str(self.body or '')[:80]}"


#: Routes that no sequence calls. Client routes are covered by `field_values`.
LEFT_OUT = {
    "/kevlar/groups/{group}/restart": "starts a group anew, as asked",
    "/kevlar/devices/{device}/quarantine": "stops the device's group, as asked",
    "/init_weights_send_group_for_remote_instance": "waits for another server, which SGLang tells it to do",
}

TENSORS = "/update_weights_from_tensor"


def every_call(model: Path, half: Path, adapter: Path) -> list[Call]:
    """``half``: a copy of ``model`` whose weight files are truncated."""
    norm = next(iter((model / "config.json").read_text().split('"hidden_size": ')[1:])).partition(",")[0]
    good = base64.b64encode(pickle.dumps([("model.norm.weight", torch.ones(int(norm)))])).decode()
    garbage = [base64.b64encode(b"no tensors").decode()]
    weights, late = str(model), {"lora_name": "late", "lora_path": str(adapter)}
    loads: list[tuple[str, list[dict[str, Any]]]] = [
        ("/add_external_corpus", [{"documents": ["a"]}]),
        ("/remove_external_corpus", [{"corpus_id": "nobody"}]),
        ("/scale_elastic_ep", [{"new_ep_size": 2}]),
        ("/abort_request", [{"rid": "nobody"}, {}]),
        ("/begin_weight_update", [{}, {}, {"selector": "draft"}]),
        ("/checkpoint/prepare", [{}]),
        ("/checkpoint/restore", [{}]),
        ("/plugin_weight_update", [{}]),
        ("/close_session", [{"session_id": "s"}]),
        ("/pull_weights", [{}, {"target_version": "9"}]),
        ("/post_process_weights", [{}]),
        ("/configure_logging", [{}, {"log_level": "nonsense"}]),
        ("/continue_generation", [{}, {}]),
        ("/destroy_weights_update_group", [{"group_name": "nobody"}]),
        ("/dump_expert_distribution_record", [{}]),
        ("/end_weight_update", [{}, {}]),
        ("/flush_cache?timeout=0.5", [{}]),
        ("/freeze_gc", [{}]),
        ("/get_weights_by_name", [{"name": "model.norm.weight", "truncate_size": 2}, {"name": "nothing"}]),
        ("/hicache/storage-backend/clear", [{}]),
        ("/init_weights_update_group", [{"master_address": "", "master_port": -1, "rank_offset": 1, "world_size": 1}]),
        ("/kevlar/audit", [{}]),
        ("/kevlar/devices/0/release", [{}]),
        ("/kevlar/devices/restore", [{}]),
        ("/kevlar/features/kv-replication/disable", [{}]),
        ("/kevlar/features/kv-replication/enable", [{}]),
        ("/kevlar/groups/0/drain?grace=0", [{}]),
        ("/kevlar/groups/0/undrain", [{}]),
        ("/kevlar/groups/1/drain?grace=0", [{}]),
        ("/kevlar/groups/1/undrain", [{}]),
        ("/kevlar/groups/7/drain", [{}]),
        ("/kevlar/weights", [{"model_path": weights}, {"model_path": str(half)}, {"model_path": 5}]),
        ("/load_lora_adapter", [late, late, {**late, "lora_path": "/nowhere"}, {**late, "lora_path": weights}]),
        (
            "/load_lora_adapter_from_tensors",
            [{"lora_name": "t", "config_dict": {}, "serialized_named_tensors": ["YQ=="]}],
        ),
        ("/open_session", [{"capacity_of_str_len": 100, "session_id": "s"}]),
        ("/pause_generation", [{"mode": "retract"}, {"mode": "in_place"}, {"mode": "nonsense"}]),
        ("/pd_role_switch", [{"new_role": "decode"}]),
        ("/release_memory_occupation", [{}, {}, {"tags": ["kv_cache"]}, {"tags": ["nonsense"]}]),
        ("/resume_memory_occupation", [{}, {}, {"tags": ["weights"]}]),
        ("/send_weights_to_remote_instance", [{"master_address": "", "ports": "1", "group_name": "nobody"}]),
        ("/set_internal_state", [{"server_args": {"nonsense": 1}}, {"server_args": {"pp_max_micro_batch_size": 0}}]),
        ("/set_trace_level?level=1", [{}]),
        ("/slow_down", [{"forward_sleep_time": 0.001}, {"forward_sleep_time": 1e300}, {"forward_sleep_time": -1}]),
        ("/start_expert_distribution_record", [{}]),
        ("/start_profile", [{}, {"num_steps": -1}]),
        ("/stop_expert_distribution_record", [{}]),
        ("/stop_profile", [{}]),
        ("/unload_lora_adapter", [{"lora_name": "late"}, {"lora_name": "late"}, {"lora_name": "nobody"}]),
        ("/update_weight_version", [{"new_version": "v", "abort_all_requests": False}]),
        ("/update_weights_from_disk", [{"model_path": weights}, {"model_path": weights, "flush_cache": False}]),
        ("/update_weights_from_disk", [{"model_path": str(half)}, {"model_path": weights, "load_format": "nonsense"}]),
        ("/update_weights_from_distributed", [{"names": [], "dtypes": [], "shapes": []}]),
        ("/update_weights_from_ipc", [{"zmq_handles": {}}]),
        (TENSORS, [{"serialized_named_tensors": [good]}, {"serialized_named_tensors": [good], "flush_cache": False}]),
        (TENSORS, [{"serialized_named_tensors": garbage}, {"serialized_named_tensors": []}]),
        ("/weights_checker", [{"action": "checksum"}, {"action": "nonsense"}]),
    ]
    aborts = [
        Call("/abort_request", {"abort_all": True}, aborts=True),
        Call("/pause_generation", {"mode": "abort"}, aborts=True),
        Call("/update_weights_from_disk", {"model_path": weights, "abort_all_requests": True}, aborts=True),
    ]
    keyed = [Call("/hicache/storage-backend", {}, "PUT"), Call("/hicache/storage-backend", None, "DELETE")]
    keyed += [Call("/unified-cache/external-linker", None, method) for method in ("PUT", "DELETE")]
    return [*(Call(path, body) for path, bodies in loads for body in bodies), *aborts, *keyed]


#: for each call, the call with which an operator restores normal serving
AFTERWARDS = {
    "/pause_generation": Call("/continue_generation", {}),
    "/begin_weight_update": Call("/end_weight_update", {}),
    "/release_memory_occupation": Call("/resume_memory_occupation", {}),
    "/slow_down": Call("/slow_down", {"forward_sleep_time": None}),
    "/kevlar/groups/0/drain?grace=0": Call("/kevlar/groups/0/undrain"),
    "/kevlar/groups/1/drain?grace=0": Call("/kevlar/groups/1/undrain"),
}


def afterwards(calls: list[Call]) -> list[Call]:
    made = {call.path for call in calls}
    return [call for path, call in AFTERWARDS.items() if path in made]


def sequences(calls: list[Call], seed: int, length: int = 8) -> Iterator[tuple[list[Call], int]]:
    """Yield sequences without end, each with the number of its calls that are made concurrently.

    Each sequence repeats a few calls, because most bugs need two related calls.
    """
    chance = random.Random(seed)
    while True:
        some = chance.sample(calls, 3)
        yield [chance.choice(some if chance.random() < 0.3 else calls) for _ in range(length)], chance.choice((1, 1, 3))


def epochs(server: Server) -> list[int]:
    return [group["epoch"] for group in server.status()["groups"]]
