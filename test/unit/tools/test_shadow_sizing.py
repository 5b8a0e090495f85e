"""The shadow sizing calculator matches the KV pool sizes of real models."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from sglang_kevlar import shadow_sizing
from sglang_kevlar.kv.replication.host_memory import FRONTENDS_BYTES, GIB, PINNED_BYTES, RANK_BYTES
from sglang_kevlar.shadow_sizing import TokenBytes, UnknownModel, main, token_bytes
from sglang_kevlar.siblings.locations import MAX_SENDERS

LLAMA_8B: dict[str, Any] = {
    "num_hidden_layers": 32,
    "num_key_value_heads": 8,
    "num_attention_heads": 32,
    "hidden_size": 4096,
}
DEEPSEEK_V3: dict[str, Any] = {"num_hidden_layers": 61, "kv_lora_rank": 512, "qk_rope_head_dim": 64}


@pytest.mark.parametrize(
    ("config", "tp", "pp", "expected"),
    [
        (LLAMA_8B, 1, 1, TokenBytes(131072, 131072)),
        (LLAMA_8B, 8, 1, TokenBytes(16384, 131072)),
        (LLAMA_8B, 16, 1, TokenBytes(16384, 262144)),  # half as many heads as ranks: each has a copy
        (LLAMA_8B, 1, 2, TokenBytes(65536, 131072)),
        (DEEPSEEK_V3, 1, 1, TokenBytes(70272, 70272)),
        (DEEPSEEK_V3, 8, 1, TokenBytes(70272, 70272)),
        ({"text_config": LLAMA_8B}, 1, 1, TokenBytes(131072, 131072)),
    ],
)
def test_kv_bytes_per_token_match_known_models(config: dict[str, Any], tp: int, pp: int, expected: TokenBytes) -> None:
    assert token_bytes(config, 2, tp, pp) == expected


def test_a_missing_config_field_is_named() -> None:
    with pytest.raises(UnknownModel, match="num_hidden_layers"):
        token_bytes({}, 2, 1, 1)


def test_report_shows_kv_size_and_bandwidth(models: Path, capsys: pytest.CaptureFixture[str]) -> None:
    main(["--model-path", str(models / "llama-f32"), "--request-rate", "10", "--input-tokens", "900"])
    out = capsys.readouterr().out
    # 2 layers, keys and values of 2 heads of 32 float32; 13,000 new tokens a second
    assert "2.0 KB" not in out and "1.0 KB" in out and "13.3 MB/s" in out


def test_an_agents_context_sizes_the_memory_and_its_new_tokens_the_bandwidth(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A 70B model has 320 KiB of KV for each token. A turn decodes for 10 s, and its tools take 10 s."""
    (tmp_path / "config.json").write_text(json.dumps(LLAMA_8B | {"num_hidden_layers": 80}))
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps({"metadata": {"total_size": 130 * GIB}}))
    traffic = "--tp 4 --request-rate 0.5 --input-tokens 30000 --new-tokens 1500 --think-time 10"
    main(["--model-path", str(tmp_path), *traffic.split()])
    out = capsys.readouterr().out
    assert "311.3 MB/s" in out and "contexts of 10 conversations" in out and "at least 23.0 GiB" in out
    assert "--shadow-memory=70, and a memory request of 502Gi" in out
    assert "280 for stores, 36 for ranks" in out and "130 for the weight files" in out


def test_more_new_tokens_than_the_prompt_has_are_refused(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit):
        main(["--model-path", "none", "--input-tokens", "10", "--new-tokens", "11"])
    assert "exceeds --input-tokens" in capsys.readouterr().err


def test_the_pods_request_uses_the_servers_own_estimates() -> None:
    """The command cannot import them, because it works without the packages of those features."""
    assert shadow_sizing.RANK_GIB * GIB == 2 * RANK_BYTES + PINNED_BYTES
    assert shadow_sizing.FRONTEND_GIB * GIB == FRONTENDS_BYTES
    assert shadow_sizing.PODS_PER_STORE == 1 + MAX_SENDERS


def test_an_invalid_or_missing_config_file_is_reported(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"num_hidden_layers": "two"}))
    with pytest.raises(SystemExit, match="num_hidden_layers"):
        main(["--model-path", str(tmp_path)])
    with pytest.raises(SystemExit, match="No such file"):
        main(["--model-path", str(tmp_path / "none")])
