"""Passes on the ``meta_info`` fields that only the worker knows, including those that a later SGLang adds."""

from __future__ import annotations

from typing import Any, TypeAlias

Json: TypeAlias = dict[str, Any]

_VERSIONS = "weight_versions"


def _is_about_prompt(name: str) -> bool:
    """A client's usage, and a model's own data for each prompt token, stay as the first worker reported them."""
    return name == "cached_tokens_details" or name.startswith("input_")


class WorkerMeta:
    """Those fields for one request, through all of its failovers."""

    def __init__(self) -> None:
        self._fields: Json = {}
        #: The weight version spans of the tokens so far.
        self._spans: list[Json] = []

    def update(self, fields: Json) -> None:
        """Record the ``fields`` of a worker's newest event."""
        first = {name: value for name, value in self._fields.items() if self._spans and _is_about_prompt(name)}
        self._fields = {**fields, **first}

    def add_to(self, meta_info: Json) -> None:
        """Complete the ``meta_info`` of an output, whose ``weight_versions`` begin at the last failover."""
        if spans := meta_info.pop(_VERSIONS, None):
            self._spans = joined(self._spans, spans)
        meta_info.update(self._fields)
        if self._spans and meta_info["finish_reason"] is not None:  # an abort has no tokens, and so no span of its own
            meta_info["weight_version"] = self._spans[-1]["version"]
        if self._spans and (_VERSIONS in self._fields or meta_info["finish_reason"] is not None):
            meta_info[_VERSIONS] = self._spans


def joined(earlier: list[Json], later: list[Json]) -> list[Json]:
    """The spans of weight versions from token 0 on. ``later`` counts from its first token on."""
    first, *rest = later
    before = [span for span in earlier if span["start"] < first["start"]]
    if not before:
        return [{**first, "start": 0}, *rest]
    *before, last = before
    if last["version"] == first["version"]:
        return [*before, {**first, "start": last["start"]}, *rest]
    return [*before, {**last, "end": first["start"]}, *later]
