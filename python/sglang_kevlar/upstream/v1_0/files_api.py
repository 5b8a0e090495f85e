"""SGLang's functions that read a model's files other than its weights, for `upstream.model_files`."""

from __future__ import annotations

from sglang.srt.configs.quant_utils import has_hf_quant_config
from sglang.srt.hf_transformers.common import _resolve_local_or_cached_file, get_generation_config
from sglang.srt.hf_transformers.config import get_config
from sglang.srt.hf_transformers.processor import get_processor
from sglang.srt.hf_transformers.tokenizer import get_tokenizer
from sglang.srt.parser.conversation import get_model_config

__all__ = ["OTHER_READERS", "get_config", "get_generation_config", "get_processor", "get_tokenizer"]

#: those that open a file in the model's folder without Transformers
OTHER_READERS = (_resolve_local_or_cached_file, get_model_config, has_hf_quant_config)
