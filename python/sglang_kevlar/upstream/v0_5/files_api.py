"""`upstream.v1_0.files_api` for SGLang 0.5, which has these functions in other modules."""

from __future__ import annotations

from sglang.srt.parser.conversation import get_model_type
from sglang.srt.utils.common import has_hf_quant_config
from sglang.srt.utils.hf_transformers.common import _resolve_local_or_cached_file, get_generation_config
from sglang.srt.utils.hf_transformers.config import get_config
from sglang.srt.utils.hf_transformers.processor import get_processor
from sglang.srt.utils.hf_transformers.tokenizer import get_tokenizer

__all__ = ["OTHER_READERS", "get_config", "get_generation_config", "get_processor", "get_tokenizer"]

OTHER_READERS = (_resolve_local_or_cached_file, get_model_type, has_hf_quant_config)
