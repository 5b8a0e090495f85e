"""Weight updates of a running server, shared by the CPU tests and the GPU tests."""

from __future__ import annotations

import base64
import pickle
from pathlib import Path
from typing import Any

import httpx
import torch

from kevlar_testing.e2e.cases import native
from kevlar_testing.e2e.closed_loop_clients import Repeated
from kevlar_testing.e2e.server import Server

CASE = native("greedy", stream=False, return_logprob=True, top_logprobs_num=3, sampling={"max_new_tokens": 12})


def post(server: Server, path: str, **body: object) -> Any:
    response = httpx.post(server.url + path, json=body, timeout=180)
    assert response.status_code // 100 == 2, response.text
    return response


def update(server: Server, tensors: list[tuple[str, torch.Tensor]], version: str) -> None:
    payload = base64.b64encode(pickle.dumps(tensors)).decode()
    post(server, "/begin_weight_update")
    ranks = server.get("/server_info").json()["num_gpus"]  # of all groups, as trainers count them
    body = {"serialized_named_tensors": [payload] * ranks, "weight_version": version}
    post(server, "/update_weights_from_tensor", **body)
    post(server, "/end_weight_update")


def check_restarted_groups_keep_live_weights(server: Server) -> None:
    old = CASE.run(server.url)
    torch.manual_seed(3)
    norm = torch.rand(server.hidden_size) + 0.5
    update(server, [("model.norm.weight", norm)], "live")
    new = CASE.run(server.url)
    assert old.difference(new) is not None
    for version, status in (("live", 200), ("default", 409)):
        body = {"text": "Hi", "sampling_params": {"max_new_tokens": 1}, "weight_version": {"exact_version": version}}
        assert httpx.post(f"{server.url}/generate", json=body, timeout=60).status_code == status

    with Repeated(server.url, [(CASE, new)] * 2) as asking:
        for group in (1, 0):
            epoch = server.group(group)["epoch"]
            server.kill(group)
            server.wait(
                lambda s, g=group, e=epoch: s["groups"][g]["state"] == "ready" and s["groups"][g]["epoch"] > e,
                "return",
                90,
            )
    assert asking.answers
    assert [group["weight_version"] for group in server.status()["groups"]] == ["live", "live"]
    assert "has the weights of worker group" in server.log.read_text(errors="replace")
    # Check group 0 alone: it copied its weights from group 1, which had itself copied them.
    post(server, "/kevlar/groups/1/drain")
    assert new.difference(CASE.run(server.url)) is None
    post(server, "/kevlar/groups/1/restart")
    server.wait_ready()


def roll(server: Server, path: Path, version: str) -> None:
    post(server, "/kevlar/weights", model_path=str(path), weight_version=version)
