"""Keeps known answers, open findings and restarts in the run directory, so that they outlive a frontend."""

from __future__ import annotations

import logging
from collections.abc import Iterable
from dataclasses import replace

import msgspec

from sglang_kevlar.config.files import read_json_if_exists, write_atomically
from sglang_kevlar.core.layout import Layout
from sglang_kevlar.core.weights_name import WeightsName
from sglang_kevlar.integrity.known_answer import KnownAnswer
from sglang_kevlar.integrity.report import Finding
from sglang_kevlar.pod_protocol.corruption_report import CorruptionReport

logger = logging.getLogger(__name__)

#: What a known answer is valid for. Another layout or GPU type rounds differently.
Model = tuple[WeightsName, Layout | None, str]


class Remembered(msgspec.Struct):
    known_answers: list[tuple[Model, KnownAnswer]] = []
    findings: list[Finding] = []


class AuditMemory:
    def __init__(self, path: str, local_groups: int) -> None:
        """``local_groups``: how many groups keep their ids. The next frontend numbers remote groups anew."""
        self._path, self._local_groups = path, local_groups
        self._restarts_path = f"{path}.restarts"
        self._reports_path = f"{path}.reports"
        self._saved = b""

    def load(self) -> Remembered:
        try:
            with open(self._path, "rb") as file:
                return msgspec.msgpack.decode(file.read(), type=Remembered)
        except FileNotFoundError:
            return Remembered()

    def save(self, known_answers: Iterable[tuple[Model, KnownAnswer]], findings: Iterable[Finding]) -> None:
        """Writes only what has changed. A finding is saved without the ids of its requests, which are in the log."""
        answers = [(model, self._without_remote_ids(known)) for model, known in known_answers]
        ours = [replace(each, rids={}) for each in findings if each.is_open and each.group < self._local_groups]
        if (content := msgspec.msgpack.encode(Remembered(answers, ours))) != self._saved:
            self._saved = content
            try:
                write_atomically(self._path, content)
            except OSError as error:
                logger.warning("Known answers will end with this frontend, because they cannot be saved: %s", error)

    def load_restarts(self) -> dict[str, float]:
        """When audits last restarted each group, by `KnownGroup.key`. Monotonic times hold for all of a host."""
        return read_json_if_exists(self._restarts_path, dict[str, float]) or {}

    def save_restarts(self, restarted_at: dict[str, float]) -> None:
        try:
            write_atomically(self._restarts_path, msgspec.json.encode(restarted_at))
        except OSError as error:
            logger.warning("The next frontend will not know of an audit's restart, which cannot be saved: %s", error)

    def load_reports(self) -> dict[int, CorruptionReport]:
        """What the first frontend has published of the groups of this host."""
        return read_json_if_exists(self._reports_path, dict[int, CorruptionReport]) or {}

    def save_reports(self, reports: dict[int, CorruptionReport]) -> None:
        try:
            write_atomically(self._reports_path, msgspec.json.encode(reports))
        except OSError as error:
            logger.warning("Routers may not learn of an audit's result, which cannot be saved: %s", error)

    def _without_remote_ids(self, known: KnownAnswer) -> KnownAnswer:
        """A remote witness still counts, under a number that no group has."""
        local = {group for group in known.witnesses if 0 <= group < self._local_groups}
        others = range(-min(2, len(known.witnesses - local)), 0)
        dissenters = {group: scores for group, scores in known.dissenters.items() if group < self._local_groups}
        return KnownAnswer(known.scores, local.union(others), dissenters)
