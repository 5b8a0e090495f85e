"""The limit on a request's generated tokens, on any of SGLang's routes. No request here is validated."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

#: in the order of their precedence
_FIELDS = ("max_completion_tokens", "max_tokens", "max_output_tokens", "max_new_tokens", "num_predict")


def _limits_in(request: Any) -> Iterator[tuple[Any, str]]:
    for fields in (request.get("sampling_params"), request.get("options"), request):
        for each in fields if isinstance(fields, list) else [fields]:  # a batch may have a limit for each prompt
            if isinstance(each, Mapping):
                yield from ((each, name) for name in _FIELDS if isinstance(each.get(name), int) and each[name] > 0)


def output_limit(request: Mapping[str, Any]) -> int | None:
    return next((fields[name] for fields, name in _limits_in(request)), None)


def lower_output_limit(request: dict[str, Any], tokens: int) -> None:
    for fields, name in _limits_in(request):
        fields[name] = min(fields[name], tokens)
