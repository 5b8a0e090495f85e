"""Keeps a worker group's feature switches in the run directory, where its later epochs find them.

Each feature has its own file, so that ranks and supervisor need no lock. Beside them, the supervisor keeps the record
of the last epoch's end.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

import msgspec

from sglang_kevlar.config.plan import Paths
from sglang_kevlar.core.evidence import BlameVerdict, Diagnosis, FailureFacts
from sglang_kevlar.core.feature_switches import Switch

#: holds the last epoch that has ended, with its `FailureFacts`
_FACTS = "failure-facts"


class SwitchFiles:
    def __init__(self, paths: Paths, group: int) -> None:
        self._directory = Path(paths.switches(group))

    def read(self) -> dict[str, Switch]:
        found = {}
        with contextlib.suppress(OSError):  # descriptors have run out
            for file in sorted(self._directory.glob("*.json")):
                with contextlib.suppress(FileNotFoundError):
                    found[file.stem] = msgspec.json.decode(file.read_bytes(), type=Switch)
        return found

    def write(self, feature: str, switch: Switch) -> None:
        self._replace(f"{feature}.json", switch)

    def remove(self, feature: str) -> None:
        with contextlib.suppress(OSError):
            (self._directory / f"{feature}.json").unlink()

    def save_facts(self, epoch: int, facts: FailureFacts) -> None:
        self._replace(_FACTS, (epoch, facts))

    def read_facts(self, epoch: int) -> FailureFacts | None:
        """None if the supervisor has not seen the end of this epoch."""
        try:
            saved, facts = msgspec.json.decode((self._directory / _FACTS).read_bytes(), type=tuple[int, FailureFacts])
        except OSError:
            return None
        return facts if saved == epoch else None

    def _replace(self, name: str, content: object) -> None:
        with contextlib.suppress(OSError):  # the disk is full; a switch then lasts for this epoch
            self._directory.mkdir(exist_ok=True)
            draft = self._directory / f"{name}.{os.getpid()}"
            draft.write_bytes(msgspec.json.encode(content))
            draft.replace(self._directory / name)

    def blame_unfinished_check(self, epoch: int, cause: str) -> None:
        """An epoch has failed by itself. A rank that hangs or gets a fatal signal cannot blame a feature."""
        switches = {feature: switch for feature, switch in self.read().items() if switch.epoch == epoch}
        if self.diagnose(epoch) is None:
            for feature in switches:
                self.write(feature, Switch("off", "self-check", cause, epoch))

    def diagnose(self, epoch: int) -> Diagnosis | None:
        """The feature that was switched off for ending this epoch."""
        blamed = (feature for feature, switch in self.read().items() if switch.is_off and switch.epoch == epoch)
        return None if (feature := next(blamed, None)) is None else Diagnosis(BlameVerdict.FEATURE, feature)
