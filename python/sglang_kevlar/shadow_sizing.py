"""Size KV cache replication: ``python -m sglang_kevlar.shadow_sizing --model-path M [--request-rate 4 ...]``.

Estimates, per worker group and per rank, the KV bytes per token, the replication bandwidth, and the host memory for the
contexts of conversations. Also estimates the memory request of a pod with siblings. Loads no weights.
"""

from __future__ import annotations

import argparse
import json
import math
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from sglang_kevlar.config.group_count import size_of_weights

GIB = 1 << 30
#: a rank on a GPU: its process, its pinned memory, and its successor during a restart
RANK_GIB = 9
#: the frontend with its standby, and /dev/shm as the chart sizes it
FRONTEND_GIB = 2
SHARED_MEMORY_GIB = 8
#: A store serves its own pod and up to two siblings.
PODS_PER_STORE = 3
#: The stores leave a tenth of the memory free.
HEADROOM = 1.1
#: Bytes per KV element for each value of --kv-cache-dtype.
ELEMENT_BYTES = {"auto": 2, "bfloat16": 2, "bf16": 2, "float16": 2, "float32": 4, "fp8_e5m2": 1, "fp8_e4m3": 1}


class UnknownModel(ValueError):
    """The KV size cannot be derived from the model's configuration. The message names the missing field."""


@dataclass(frozen=True)
class TokenBytes:
    """How many bytes the KV of one token takes in all layers."""

    #: What one rank sends and stores. With MLA, the first rank of a pipeline stage does so for all its TP ranks.
    rank: int
    #: The sum over all ranks that send.
    group: int


def token_bytes(config: dict[str, Any], element: int, tp_size: int, pp_size: int) -> TokenBytes:
    """``element``: bytes per KV element. Raises UnknownModel."""
    config = config.get("text_config", config)
    layers = _required(config, "num_hidden_layers")
    stage = math.ceil(layers / pp_size)
    if config.get("kv_lora_rank"):
        # MLA has one latent vector for all heads, which is the same on every tensor-parallel rank.
        width = config["kv_lora_rank"] + _required(config, "qk_rope_head_dim")
        return TokenBytes(stage * width * element, layers * width * element)
    heads = config.get("num_key_value_heads") or _required(config, "num_attention_heads")
    head_dim = config.get("head_dim") or _required(config, "hidden_size") // _required(config, "num_attention_heads")
    # If there are fewer heads than ranks, each rank has a copy of one.
    per_rank = 2 * max(1, heads // tp_size) * head_dim * element
    return TokenBytes(stage * per_rank, layers * per_rank * tp_size)


def _required(config: dict[str, Any], name: str) -> int:
    value = config.get(name)
    if not isinstance(value, int) or value <= 0:
        raise UnknownModel(f"config.json has no usable {name!r}")
    return value


def report(args: argparse.Namespace, config: dict[str, Any], weight_bytes: int) -> str:
    """``weight_bytes``: the size of the weight files; 0 if it is unknown."""
    element = ELEMENT_BYTES[args.kv_cache_dtype]
    if args.kv_cache_dtype == "auto" and config.get("torch_dtype", config.get("dtype")) == "float32":
        element = 4
    size = token_bytes(config, element, args.tp_size, args.pp_size)
    new_tokens = args.request_rate * ((args.new_tokens or args.input_tokens) + args.output_tokens)
    # On average, a running request has generated half of its output.
    context = args.input_tokens + args.output_tokens / 2
    conversations = args.request_rate * (args.output_tokens / args.tokens_per_second + (args.think_time or 0))
    lines = [
        ("KV per token", size.group, size.rank, "B"),
        ("KV per request", size.group * (args.input_tokens + args.output_tokens), 0.0, "B"),
        ("replication bandwidth", size.group * new_tokens, size.rank * new_tokens, "B/s"),
        (f"contexts of {conversations:.0f} conversations", size.group * context * conversations, 0.0, "B"),
    ]
    rows = [f"{'':42}{'worker group':>16}{'per rank':>16}"]
    for name, group, rank, unit in lines:
        rank = rank or group * size.rank / size.group
        rows.append(f"{name:42}{_human(group, unit):>16}{_human(rank, unit):>16}")
    rank_gib = max(0.1, size.rank * context * conversations / GIB)
    rows += [
        "",
        f"--shadow-memory is per rank: these contexts need at least {rank_gib:.1f} GiB.",
        "Any extra memory retains the prefixes of finished requests.",
        "Shared prefixes are sent and stored once, which lowers all of these figures.",
        "",
        *_pod_request(math.ceil(PODS_PER_STORE * rank_gib), size, args.tp_size * args.pp_size, weight_bytes),
    ]
    return "\n".join(rows)


def _pod_request(store_gib: int, size: TokenBytes, ranks: int, weight_bytes: int) -> list[str]:
    """The memory of a pod with one replica on GPUs, and the sum behind it. ``store_gib``: its --shadow-memory."""
    parts_gib = {
        "stores": math.ceil(store_gib * size.group / size.rank),
        "ranks": ranks * RANK_GIB,
        "the frontend": FRONTEND_GIB,
        "/dev/shm": SHARED_MEMORY_GIB,
        "the weight files": math.ceil(weight_bytes / GIB),
    }
    request_gib = math.ceil(HEADROOM * sum(parts_gib.values()))
    parts = ", ".join(f"{gib} for {name}" for name, gib in parts_gib.items() if gib)
    lines = [
        f"A pod with siblings needs --shadow-memory={store_gib}, and a memory request of {request_gib}Gi:",
        f"{parts}, and a tenth more.",
    ]
    return lines if weight_bytes else [*lines, "Add the size of the weight files, which are not beside config.json."]


def _human(value: float, unit: str) -> str:
    for prefix in ("", "K", "M", "G", "T"):
        if value < 1000 or prefix == "T":
            return f"{value:,.{0 if not prefix else 1}f} {prefix}{unit}"
        value /= 1000
    raise AssertionError


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m sglang_kevlar.shadow_sizing", description=__doc__.split("\n\n")[1])
    parser.add_argument("--model-path", type=Path, required=True, help="Model directory, or its config.json.")
    parser.add_argument("--tp-size", "--tp", type=_positive_int, default=1, metavar="N", help="Same as on the server.")
    parser.add_argument("--pp-size", "--pp", type=_positive_int, default=1, metavar="N", help="Same as on the server.")
    parser.add_argument("--kv-cache-dtype", choices=ELEMENT_BYTES, default="auto", help="Same as on the server.")
    parser.add_argument(
        "--request-rate",
        type=_positive,
        default=4.0,
        metavar="R",
        help="Requests per second per worker group. Default: %(default)g.",
    )
    parser.add_argument(
        "--input-tokens",
        type=_positive,
        default=2000,
        metavar="N",
        help="Mean prompt length, excluding prefixes that conversations share. Default: %(default)g.",
    )
    parser.add_argument(
        "--new-tokens",
        type=_positive,
        metavar="N",
        help="How many of a prompt's tokens were in no earlier turn of its conversation. Default: all.",
    )
    parser.add_argument(
        "--think-time",
        type=_positive,
        metavar="SECONDS",
        help="Mean time between a response and the next turn, such as an agent's tool call. Default: no next turn.",
    )
    parser.add_argument(
        "--output-tokens", type=_positive, default=400, metavar="N", help="Mean output length. Default: %(default)g."
    )
    parser.add_argument(
        "--tokens-per-second",
        type=_positive,
        default=40,
        metavar="N",
        help="Decode speed per request. Default: %(default)g.",
    )
    return parser


def _positive(text: str) -> float:
    value = float(text)
    if not (value > 0 and math.isfinite(value)):
        raise argparse.ArgumentTypeError("must be greater than 0")
    return value


def _positive_int(text: str) -> int:
    value = int(text)
    if value < 1:
        raise argparse.ArgumentTypeError("must be at least 1")
    return value


def main(argv: list[str] | None = None) -> None:
    parser = _parser()
    args = parser.parse_args(argv)
    if (args.new_tokens or 0) > args.input_tokens:
        parser.error("--new-tokens exceeds --input-tokens, which includes them")
    path = args.model_path / "config.json" if args.model_path.is_dir() else args.model_path
    try:
        config = json.loads(path.read_text(encoding="utf-8"))
        print(report(args, config, size_of_weights(path.parent)))
    except (OSError, ValueError) as error:
        sys.exit(f"shadow_sizing: {path}: {error}")


if __name__ == "__main__":
    main()
