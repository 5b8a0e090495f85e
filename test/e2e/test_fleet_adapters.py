"""The task "serve an adapter for each customer", with real servers behind a router in each mode."""

from __future__ import annotations

import shutil
import signal
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import httpx
import pytest
from safetensors.torch import load_file, save_file

from kevlar_testing.e2e.server import Server
from kevlar_testing.ports import free_port
from kevlar_testing.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

ADMIN = {"Authorization": "Bearer k"}
POD_FLAGS = ("--served-model-name", "m", "--admin-api-key", "k", "--enable-lora", "--max-lora-rank", "16")
POD_FLAGS += ("--lora-target-modules", "all", "--max-device-loras", "2", "--max-host-loras", "2")
ROUTER_FLAGS = ("--admin-api-key", "k", "--worker-admin-api-key", "k", "--policy", "round_robin")


def train(models: Path, folder: Path, scale: float) -> str:
    shutil.copytree(models / "lora", folder, dirs_exist_ok=True)
    tensors = load_file(models / "lora" / "adapter_model.safetensors")
    save_file({name: scale * tensor for name, tensor in tensors.items()}, folder / "adapter_model.safetensors")
    return str(folder)


def start(stack: ExitStack, *servers: Server) -> tuple[Server, ...]:
    for server in servers:
        stack.callback(server.stop)
    for server in servers:
        server.wait_ready()
    return servers


def admin(server: Server, path: str, **body: str) -> httpx.Response:
    return httpx.post(server.url + path, json=body, headers=ADMIN, timeout=180)


def load(server: Server, name: str, path: str) -> None:
    response = admin(server, "/load_lora_adapter", lora_name=name, lora_path=path)
    assert response.status_code == 200 and response.json()["success"], response.text


def ask(server: Server, adapter: str) -> httpx.Response:
    body = {"model": f"m:{adapter}", "prompt": "Once upon", "max_tokens": 8, "temperature": 0, "ignore_eos": True}
    return httpx.post(f"{server.url}/v1/completions", json=body, timeout=180)


def texts(server: Server, adapter: str) -> set[str]:
    return {ask(server, adapter).raise_for_status().json()["choices"][0]["text"] for _ in range(4)}


def models_of(server: Server) -> set[str]:
    return {card["id"] for card in server.get("/v1/models").json()["data"]}


def wait_for(router: Server, name: str, condition: Callable[[dict[str, Any]], object]) -> None:
    router.wait(lambda status: name in status.get("adapters", {}) and bool(condition(status["adapters"][name])), name)


def test_adapters_belong_to_the_fleet(models: Path, tmp_path: Path) -> None:
    ports = [free_port(), free_port()]
    folders = {name: train(models, tmp_path / name, scale) for name, scale in (("a", 1), ("b", 2), ("c", 3), ("d", 4))}

    def pod(number: int, *flags: str) -> Server:
        model, log = models / "llama-f32", tmp_path / f"pod{number}.log"
        return Server(model, log, *POD_FLAGS, *flags, groups=1, port=ports[number], admin_key_optional=False)

    def router(mode: str) -> Server:
        flags, urls = ("--router-mode", mode, *ROUTER_FLAGS), [f"http://127.0.0.1:{port}" for port in ports]
        return Server(
            None, tmp_path / f"{mode}.log", *flags, behind=urls, cold=mode == "relay", admin_key_optional=False
        )

    with ExitStack() as stack:
        pods = start(stack, pod(0), pod(1, "--tokenizer-worker-num", "2"))
        relay, token = start(stack, router("relay"), router("token"))

        # One call loads everywhere, and the other router serves the adapter at once. There are fewer slots.
        for each in (relay, token):
            assert httpx.post(f"{each.url}/load_lora_adapter", json={}).status_code == 401
        first = {}
        for name, at, other in (("a", relay, token), ("b", token, relay), ("c", relay, token), ("d", token, relay)):
            load(at, name, folders[name])
            [first[name]] = texts(other, name)
        assert len(set(first.values())) == 4
        for each in (*pods, relay, token):
            assert texts(each, "a") == {first["a"]}
        assert models_of(relay) == models_of(token) == {"m", *"abcd"}

        # A wrong path costs nothing, and a second load replaces the adapter.
        assert admin(relay, "/load_lora_adapter", lora_name="a", lora_path="/nowhere").status_code == 400
        assert texts(relay, "a") == {first["a"]}
        load(relay, "a", train(models, tmp_path / "a", 2))
        assert texts(relay, "a") == texts(token, "a") == {first["b"]}

        # An unloaded name is refused, and no error names another adapter.
        assert admin(token, "/unload_lora_adapter", lora_name="d").json()["success"]
        for each in (*pods, relay, token):
            for name in ("d", "typo"):
                refusal = ask(each, name)
                assert refusal.status_code == 400 and "'a'" not in refusal.text, refusal.text

        # A controller moves an adapter to another pod. No poll comes in between.
        load(pods[0], "own", folders["b"])
        assert texts(relay, "own") == {first["b"]}
        assert admin(pods[0], "/unload_lora_adapter", lora_name="own").is_success
        load(pods[1], "own", folders["c"])
        assert texts(relay, "own") == texts(token, "own") == {first["c"]}

        # A new router and a new pod learn everything from the other pod. The files of "c" have changed meanwhile.
        assert texts(pods[1], "c") == {first["c"]}
        for each in (relay, token):
            each.stop()
        pods[0].stop(signal.SIGKILL)
        train(models, tmp_path / "c", 4)
        start(stack, pod(0, "--lora-paths", f"d={folders['d']}"))
        [relay] = start(stack, router("relay"))
        assert ask(relay, "d").status_code == 400
        for name in "ab":
            wait_for(relay, name, lambda adapter: adapter["groups"] == [0, 1])
        wait_for(relay, "c", lambda adapter: adapter["groups"] == [1] and "differ" in adapter["errors"].get("0", ""))
        assert texts(relay, "c") == {first["c"]} and texts(relay, "a") == {first["b"]}
        eventually(lambda: models_of(relay) == {"m", "own", *"abc"}, 60)

        # Nor does an eviction bring the changed files in.
        assert texts(pods[1], "a") == texts(pods[1], "b") != texts(pods[1], "own")
        assert ask(pods[1], "c").status_code == 400
        load(relay, "c", folders["c"])
        assert texts(relay, "c") == {first["d"]}
