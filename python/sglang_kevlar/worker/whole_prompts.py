"""Decides which prompts a batch limit may split into more chunks than the launch's own flags would.

Some results depend on the chunks: SGLang returns the hidden states of the last chunk only, pools over one chunk, and
gives a picture causal attention if a chunk ends inside it. So a prompt is split only if all that it uses is known to be
safe. `upstream.state` lists the request fields.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from sglang_kevlar.upstream import state

#: The architectures whose media tokens have causal attention, and whose embeddings SGLang slices for each chunk.
_CAUSAL_MEDIA = frozenset(
    {
        "Qwen2VLForConditionalGeneration",
        "Qwen2_5_VLForConditionalGeneration",
        "Qwen3VLForConditionalGeneration",
        "Qwen3VLMoeForConditionalGeneration",
        "Qwen3_5ForConditionalGeneration",
        "Qwen3_5MoeForConditionalGeneration",
    }
)


class SplitRules(NamedTuple):
    """Which prompts of a model give the same result in any chunks."""

    splits_text: bool
    splits_media: bool

    @classmethod
    def of(cls, scheduler: Any) -> SplitRules:
        is_state_known = not state.unlisted_attributes()
        architectures = scheduler.model_config.hf_config.architectures or [""]
        return cls(scheduler.is_generation and is_state_known, _CAUSAL_MEDIA.issuperset(architectures))

    def may_split(self, req: Any) -> bool:
        message = vars(req).get("kevlar_message")
        if not self.splits_text or message is None:
            return False
        fields = set(state.chunk_dependent_fields(message))
        if req.multimodal_inputs is not None:  # which it may have inherited from a session
            fields.add("mm_inputs")
        return fields <= ({"mm_inputs"} if self.splits_media else set())
