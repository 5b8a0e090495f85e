"""The path of a response from its tokens to its client's text, without an engine.

The tokens are given. SGLang's own code detects stops, decides what a group sends when, and detokenizes. Our code does
the frontend's work, also when the request migrates to another group.
"""

from __future__ import annotations

import dataclasses
from array import array
from collections.abc import Sequence
from typing import Any

import tokenizers
from sglang.srt.disaggregation.utils import DisaggregationMode
from sglang.srt.managers import detokenizer_manager
from sglang.srt.managers.detokenizer_manager import DetokenizerManager
from sglang.srt.managers.schedule_batch import Req
from sglang.srt.managers.scheduler_components.output_streamer import _GenerationStreamAccumulator
from sglang.srt.sampling.sampling_params import SamplingParams
from sglang.srt.speculative.spec_info import SpeculativeAlgorithm
from tokenizers import decoders, models, pre_tokenizers
from transformers import PreTrainedTokenizerFast

from kevlar_testing.fakes.frontend_fakes import tokenized
from sglang_kevlar.config.cli import KevlarArgs
from sglang_kevlar.core.journal import Journal
from sglang_kevlar.server.in_flight import SglangRequest
from sglang_kevlar.upstream.adapter import detokenizer_api, outputs_api
from sglang_kevlar.worker.streamed_text import TextDetokenizer

#: tokens of our own tokenizers, besides bytes
PIECES = [
    *"▁etaoinshrdlucmfwypvbgkqjxz.,!?:;'\"-_()0123你好世界。天气日本語はのこéü",
    *("▁▁", "▁▁▁▁", "▁the", "▁a", "▁it", "'s", "n't", "▁'", "ing", "er", "▁Say", "▁def", "▁return", "你好", "今天"),
]


def metaspace(decoder: Any) -> PreTrainedTokenizerFast:
    """A tokenizer of SentencePiece's kind: a space is ▁, and characters without a token are their bytes."""
    names = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256)), *PIECES]
    vocabulary = [(name, 0.0 if name[0] == "<" else -8.0 / len(name)) for name in names]
    tokenizer = tokenizers.Tokenizer(models.Unigram(vocabulary, unk_id=0, byte_fallback=True))
    tokenizer.pre_tokenizer = pre_tokenizers.Metaspace()
    tokenizer.decoder = decoder
    tokenizer.add_special_tokens(["<s>", "</s>"])
    made = PreTrainedTokenizerFast(
        tokenizer_object=tokenizer, bos_token="<s>", eos_token="</s>", clean_up_tokenization_spaces=False
    )
    made.additional_stop_token_ids = None  # as SGLang's get_tokenizer does
    return made


def like_llama_2() -> PreTrainedTokenizerFast:
    parts = [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    return metaspace(decoders.Sequence(parts))


def like_gemma() -> PreTrainedTokenizerFast:
    return metaspace(decoders.Sequence([decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse()]))


def like_t5() -> PreTrainedTokenizerFast:
    return metaspace(decoders.Metaspace())


def detokenizer(kind: type[DetokenizerManager], tokenizer: Any, one_by_one: bool = False) -> DetokenizerManager:
    """A detokenizer as its constructor leaves it, without sockets."""
    made = kind.__new__(kind)
    made.tokenizer = tokenizer
    made.vocab_size = len(tokenizer)
    made.detokenize_state_table = detokenizer_manager.DetokenizeStateTable(capacity=1 << 16)
    made.disable_tokenizer_batch_decode = one_by_one
    made.is_tool_call_parser_gpt_oss = False
    made.tool_close_token_ids = ()
    if isinstance(made, TextDetokenizer):
        made.learn_tokenizer()
    return made


class GroupRequest:
    """A group's handling of one request: takes a token, and returns the group's output, if there is any."""

    def __init__(
        self, detokenizer: DetokenizerManager, prompt: Sequence[int], sampling: dict[str, Any], interval: int | None,
        delivered: Sequence[int] = (),
    ) -> None:  # fmt: skip
        """With ``interval`` None, the response is not streamed."""
        params = SamplingParams(max_new_tokens=1 << 20, stream_interval=interval, **sampling)
        params.normalize(detokenizer.tokenizer)
        self._detokenizer = detokenizer
        self.req = Req("r", "", array("q", prompt), params, stream=interval is not None, eos_token_ids={2})
        self.req.tokenizer = detokenizer.tokenizer
        # As worker.resume.apply_resume does.
        self.req.output_ids = array("q", delivered)
        self.req.send_token_offset = len(delivered)

    def say(self, token: int, last: bool) -> tuple[list[int], str, dict[str, Any] | None] | None:
        """Return the new tokens, the new text, and the finish reason."""
        self.req.output_ids.append(token)
        if last:
            self.req.sampling_params.max_new_tokens = len(self.req.output_ids)
        self.req.update_finish_state()
        sending = _accumulator()
        sending.accept(req=self.req)
        batch = sending.to_payload(dp_rank=0, is_idle_batch=False)
        if batch is None:
            return None
        text = self._detokenizer.handle_batch_token_id_out(batch).output_strs[0]
        return list(outputs_api.tokens(batch, 0)), text, batch.finished_reasons[0]


def _accumulator() -> _GenerationStreamAccumulator:
    fields = {field.name for field in dataclasses.fields(_GenerationStreamAccumulator)}
    values = dict(
        return_logprob=False, return_hidden_states=False, return_routed_experts=False, return_indexer_topk=False,
        spec_algorithm=SpeculativeAlgorithm.NONE, disaggregation_mode=DisaggregationMode.NULL,
        default_stream_interval=1, default_force_stream_interval=1 << 62, current_weight_version=None,
        get_cached_tokens_details=lambda req: None, is_request_level_customized_info_key=lambda key: False,
    )  # fmt: skip
    from sglang.srt.managers.scheduler_components.output_streamer import OutputSink

    (stats,) = outputs_api.usage_fields([(0, 0, 0)])["request_stats"]
    values |= {"output_sink": OutputSink.DETOKENIZER, "build_request_stats": lambda req: stats}
    return _GenerationStreamAccumulator(**{name: value for name, value in values.items() if name in fields})


def stock(tokenizer: Any, prompt: Sequence[int], answer: Sequence[int], **sampling: Any) -> str:
    """The text of SGLang's own non-streaming response."""
    group = GroupRequest(detokenizer(DetokenizerManager, tokenizer), prompt, sampling, interval=None)
    for i, token in enumerate(answer):
        sent = group.say(token, i == len(answer) - 1)
        if sent is not None:
            return sent[1]
    raise AssertionError("it never ended")


def client_text(
    kind: type[DetokenizerManager], tokenizer: Any, prompt: Sequence[int], answer: Sequence[int], interval: int,
    moves: Sequence[int] = (), one_by_one: bool = False, **sampling: Any,
) -> str:  # fmt: skip
    """The client's final text. The group crashes before each token whose number is in ``moves``."""
    journal = Journal(KevlarArgs(worker_groups=2), "i")
    entry = journal.open("a", len(prompt), 1 << 20)
    request = SglangRequest(entry, tokenized("a", list(prompt)), None, interval)
    text, delivered, epoch = "", 0, 0

    def begin() -> GroupRequest:
        request.for_attempt(journal.begin_attempt(entry, 0, epoch))
        return GroupRequest(detokenizer(kind, tokenizer, one_by_one), prompt, sampling, interval, answer[:delivered])

    group = begin()
    position = 0
    left = set(moves)
    while True:
        if position in left:
            left.remove(position)
            journal.fence(0, epoch)
            epoch += 1
            group, position = begin(), delivered
        sent = group.say(answer[position], position == len(answer) - 1)
        position += 1
        if sent is None:
            continue
        tokens, new, reason = sent
        text += request.new_text(new, text)
        journal.append_tokens(entry, tokens)
        delivered += len(tokens)
        if reason is None:
            continue
        if detokenizer_api.has_untrimmed_match(reason):
            text = detokenizer_api.trim_match(text, reason, sampling.get("no_stop_trim", False))
        assert not any(name.startswith("_") for name in reason), "the client would see these"
        return text
