"""The limit on a request's generated tokens, on any of SGLang's routes. No request here is validated."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

#: in the order of their precedence
_FIELDS = ("max_completion_tokens", "max_tokens", "max_output_tokens", "max_new_tokens", "num_predict")


def _limits_in(request: Any) -> Iterator[tuple[Any, str]]:
    for fields in (request.get("sampling_params"), request.get("options"), request):
        for each in fields if isinstance(fields, list) else [fields]:  # a batch may have a limit for each prompt
            if each is not None and isinstance(each, Mapping):
                for name in _FIELDS:
                    if name in each and isinstance(each[name], int) and each[name] > 0:
                        yield each, name


def output_limit(request: Mapping[str, Any]) -> int | None:
    for fields, name in _limits_in(request):
        return fields[name]
    return None


def lower_output_limit(request: dict[str, Any], tokens: int) -> None:
    for fields, name in _limits_in(request):
        fields[name] = min(fields[name], tokens)
