#!/usr/bin/env python3
"""Print the folder of SmolLM2-135M-Instruct, the model of `sglang-kevlar serve --demo`, for benchmarks.

The model is fetched from the Hugging Face hub, unless its cache has it. Its weights are in bf16. Answers that are
compared exactly need `--dtype float32`.
"""

from __future__ import annotations

from sglang_kevlar.demo import MODEL, PATIENCE, SILENCE
from sglang_kevlar.demo.fetch import fetch

if __name__ == "__main__":
    print(fetch(MODEL, PATIENCE, SILENCE))
