"""The demo downloads its model from a local mock of the Hub, or falls back to the built-in model with a warning."""

from __future__ import annotations

import socket
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest

from kevlar_testing.fakes import model_hub
from sglang_kevlar import demo

pytestmark = pytest.mark.gate

BUILT_IN = str(Path(demo.__file__).with_name("model"))


@pytest.fixture(autouse=True)
def own_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    for name in ("HF_HUB_CACHE", "HF_HUB_OFFLINE", "TRANSFORMERS_OFFLINE"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("HF_HOME", str(tmp_path))
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))  # bound, but not listening
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{closed.getsockname()[1]}")
        yield


def model_of(flags: list[str]) -> str:
    return flags[flags.index("--model-path") + 1]


def test_the_model_is_fetched_once(
    models: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture
) -> None:
    original = models / "llama-f32"
    with model_hub.serving(demo.MODEL, original) as url:
        monkeypatch.setenv("HF_ENDPOINT", url)
        folder = Path(model_of(demo.flags()))
    asked, fetched, *_ = capfd.readouterr().err.splitlines()
    assert url in asked and "first run only" in fetched and folder.is_relative_to(tmp_path)
    for name in ("config.json", "tokenizer.json", "tokenizer_config.json", "chat_template.jinja", "model.safetensors"):
        assert (folder / name).read_bytes() == (original / name).read_bytes()
    assert model_of(demo.flags()) == str(folder), "the hub is gone, and the cache is not"
    assert capfd.readouterr().err == ""


@pytest.mark.parametrize("missing", ["tokenizer_config.json", "chat_template.jinja", "model.safetensors"])
def test_an_incompletely_cached_model_is_completed(missing: str, models: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with model_hub.serving(demo.MODEL, models / "llama-f32") as url:
        monkeypatch.setenv("HF_ENDPOINT", url)
        file = Path(model_of(demo.flags()), missing)
        file.unlink()
        assert model_of(demo.flags()) == str(file.parent)
        assert file.exists()


def test_without_a_network_the_built_in_model_is_served(
    monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture
) -> None:
    assert model_of(demo.flags()) == BUILT_IN
    _, first, second = capfd.readouterr().err.splitlines()
    assert "Connection refused" in first and "built-in model instead" in second

    monkeypatch.setattr(demo, "CONNECT_TIMEOUT_S", 1)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{silent.getsockname()[1]}")
        assert model_of(demo.flags()) == BUILT_IN
    assert "did not respond within 1 s" in capfd.readouterr().err


def test_a_stalled_download_times_out(
    models: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture
) -> None:
    monkeypatch.setattr(demo, "STALL_TIMEOUT_S", 2)
    with model_hub.serving(demo.MODEL, models / "llama-f32", withheld="model.safetensors") as url:
        monkeypatch.setenv("HF_ENDPOINT", url)
        began = time.monotonic()
        assert model_of(demo.flags()) == BUILT_IN
    assert time.monotonic() - began < 60, "the hub's client tries for minutes"
    assert "model.safetensors stalled for 2 s" in capfd.readouterr().err


@pytest.mark.parametrize("own", [None, "0"])
def test_xet_is_disabled_unless_the_user_enables_it(own: str | None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("HF_HUB_DISABLE_XET", raising=False)
    if own is not None:
        monkeypatch.setenv("HF_HUB_DISABLE_XET", own)
    failed = subprocess.CompletedProcess([], 1, "no network")
    with mock.patch.object(demo.subprocess, "run", return_value=failed) as run:
        demo.flags()
    assert run.call_args.kwargs["env"]["HF_HUB_DISABLE_XET"] == (own or "1")
