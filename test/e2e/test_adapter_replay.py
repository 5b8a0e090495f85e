"""A restarted group computes with the LoRA adapters that were loaded, whatever has happened to their files since."""

from __future__ import annotations

import base64
import json
import pickle
import shutil
from pathlib import Path

import httpx
import pytest
from safetensors.torch import load_file, save_file

from kevlar_testing.e2e.cases import Answer, Case, native
from kevlar_testing.e2e.server import Server
from kevlar_testing.e2e.streams import Streams

WEIGHTS = "adapter_model.safetensors"
NAMES = ("at-start", "overwritten", "deleted", "tensors")


def case(adapter: str | None, tokens: int = 12) -> Case:
    return native(str(adapter), lora_path=adapter, sampling={"max_new_tokens": tokens})


def post(server: Server, path: str, **body: object) -> dict:
    response = httpx.post(server.url + path, json=body, timeout=180)
    assert response.is_success, response.text
    return response.json()


def restart(server: Server, group: int) -> None:
    server.kill(group)
    server.wait_ready()


def on_group(server: Server, group: int, adapters: tuple[str | None, ...]) -> list[Answer]:
    """One response for each adapter, while the other group is drained."""
    post(server, f"/kevlar/groups/{1 - group}/drain")
    answers = [case(adapter).run(server.url) for adapter in adapters]
    post(server, f"/kevlar/groups/{1 - group}/undrain")
    return answers


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_adapters_survive_the_loss_of_their_files_or_only_their_requests_fail(
    models: Path, tmp_path_factory: pytest.TempPathFactory
) -> None:
    directory = tmp_path_factory.mktemp("adapters")
    folders = {name: shutil.copytree(models / "lora", directory / name) for name in NAMES}
    tensors = load_file(models / "lora" / WEIGHTS)
    copies = directory / "r" / "adapters" / "copies"
    flags = ("--lora-paths", f"at-start={folders['at-start']}", "--max-lora-rank", "16", "--keep-kv", "off")
    with Server(models / "llama-f32", directory / "log", *flags, "--run-dir", str(directory / "r")) as server:
        of_start = set(copies.iterdir())
        for name in ("overwritten", "deleted"):
            reply = post(server, "/load_lora_adapter", lora_name=name, lora_path=str(folders[name]))
            assert reply["loaded_adapters"][name] == str(folders[name])
        config = json.loads((models / "lora" / "adapter_config.json").read_text())
        payloads = [base64.b64encode(pickle.dumps(tensors)).decode()]
        from_tensors = {"lora_name": "tensors", "config_dict": config, "serialized_named_tensors": payloads}
        post(server, "/load_lora_adapter_from_tensors", **from_tensors)
        long = case("overwritten", 300)
        base, adapted, baseline = case(None).run(server.url), case("deleted").run(server.url), long.run(server.url)
        assert base.token_ids != adapted.token_ids

        save_file({name: -3 * tensor.flip(0) for name, tensor in tensors.items()}, folders["overwritten"] / WEIGHTS)
        for name in ("at-start", "deleted"):
            shutil.rmtree(folders[name])
        restart(server, 0)
        assert [answer.token_ids for answer in on_group(server, 0, NAMES)] == [adapted.token_ids] * len(NAMES)

        # A stream resumes on the restarted group.
        post(server, "/kevlar/groups/0/drain")
        streams = Streams(server, [long])
        streams.wait()
        post(server, "/kevlar/groups/0/undrain")
        server.kill(1)
        (resumed,) = streams.answers()
        assert resumed.redirects == 1 and baseline.difference(resumed) is None
        server.wait_ready()

        # Without the copies, a group is in the situation of a group on a new host.
        for copy in set(copies.iterdir()) - of_start:
            shutil.rmtree(copy) if copy.is_dir() else copy.unlink()
        restart(server, 0)
        assert [case(name).run(server.url).token_ids for name in NAMES * 2] == [adapted.token_ids] * 2 * len(NAMES)
        restart(server, 1)
        assert case(None).run(server.url).token_ids == base.token_ids
        for name, cause in {"overwritten": "differ from", "deleted": "does not exist", "tensors": "no copy"}.items():
            refused = native(name, lora_path=name, stream=False).run(server.url)
            assert refused.status == 400 and f"LoRA adapter {name} " in refused.error and cause in refused.error
            # As in SGLang, a stream has its headers before a scheduler can refuse the request.
            (finish,) = case(name).run(server.url).finish
            assert finish["status_code"] == 400 and cause in finish["message"]

        for name in NAMES[1:]:
            post(server, "/unload_lora_adapter", lora_name=name)
        post(server, "/load_lora_adapter", lora_name="overwritten", lora_path=str(folders["overwritten"]))
        reloaded = case("overwritten").run(server.url)
        assert reloaded.status == 200 and reloaded.token_ids != adapted.token_ids
        post(server, "/unload_lora_adapter", lora_name="overwritten")
        assert set(copies.iterdir()) == of_start
