"""See `v1_0.detokenizer_api`. SGLang 0.5 sends context and decoding options with every row."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, NamedTuple

from sglang.srt.managers.detokenizer_manager import DetokenizerManager

TRIMS_MATCHES = False


def with_untrimmed_match(reason: dict[str, Any], match: str) -> dict[str, Any]:
    return reason


def has_untrimmed_match(reason: dict[str, Any]) -> bool:
    return False


def trim_match(text: str, reason: dict[str, Any], no_stop_trim: bool) -> str:
    return text


class _Header(NamedTuple):
    skip_special_tokens: bool
    spaces_between_special_tokens: bool
    no_stop_trim: bool


@dataclass(slots=True)
class _State:
    decode_ids: list[int]
    read_offset: int
    header: _Header


class Detokenizer(DetokenizerManager):  # type: ignore[misc]
    def new_texts(self, states: Sequence[Any], reasons: Sequence[Any]) -> list[str]:
        raise NotImplementedError

    def _decode_batch_token_id_output(self, recv_obj: Any) -> list[str]:
        states = []
        for row, rid in enumerate(recv_obj.rids):
            new = self._clamp_decode_ids(recv_obj.decode_ids[row], self.vocab_size)
            if (state := self.decode_status.get(rid)) is None:
                header = _Header(*(getattr(recv_obj, name)[row] for name in _Header._fields))
                state = self.decode_status[rid] = _State(new, recv_obj.read_offsets[row], header)
            else:
                state.decode_ids.extend(new)
            if recv_obj.finished_reasons[row] is not None:
                del self.decode_status[rid]
            states.append(state)
        return self.new_texts(states, recv_obj.finished_reasons)
