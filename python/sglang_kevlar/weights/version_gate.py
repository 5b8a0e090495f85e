"""Serves a request only with the weight versions that it asks for (`weights.policy_versions`)."""

from __future__ import annotations

import asyncio
import contextlib
import json
import logging
from collections.abc import Collection
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Any, NoReturn, Protocol

import fastapi

from sglang_kevlar.config.files import write_atomically
from sglang_kevlar.core import clock
from sglang_kevlar.core.failure import Failure, InvalidRequestError
from sglang_kevlar.core.group_lifecycle import GroupLifecycle
from sglang_kevlar.server.outcome import outcome_of
from sglang_kevlar.weights.policy_versions import PublishedVersions, VersionConstraint, parse_constraint

logger = logging.getLogger(__name__)

#: the field of the request body that holds the constraint
FIELD = "weight_version"
#: the Retry-After value for a refused client
RETRY_AFTER_S = 1
#: how often to check whether a waiting client has disconnected, or the groups' labels have changed
_DISCONNECT_POLL_INTERVAL_S = 1.0


class VersionChangedError(InvalidRequestError):
    """A response contains tokens of a weight version that its request excludes."""


class GroupLabels(Protocol):
    def label_of(self, group: GroupLifecycle) -> str:
        """The weight version that the group's responses report."""

    def labels_for_new_requests(self) -> Collection[str]:
        """Never empty."""


class PolicyVersions:
    def __init__(self, first: str, file: str, writes: bool, max_waiting: int, groups: GroupLabels) -> None:
        """``first``: the initial version. ``file``: persists the order of the versions for the next frontend, if this
        frontend ``writes`` it. ``max_waiting``: how many requests may wait for a version. ``groups``: says which
        versions serve."""
        self._groups = groups
        self._versions = PublishedVersions([first])
        self._file = file
        self._writes = writes
        self._max_waiting = max_waiting
        self._waiting = 0
        self._changed = asyncio.Event()
        with contextlib.suppress(FileNotFoundError), open(file, encoding="utf-8") as saved:
            self._versions = PublishedVersions(json.load(saved))

    def publish(self, version: str) -> None:
        if self._versions.publish(version):
            self._changed.set()
            self._changed = asyncio.Event()
            if self._writes:
                try:
                    write_atomically(self._file, json.dumps(self._versions.order).encode())
                except OSError as error:
                    logger.error("cannot save the order of weight versions for the next frontend: %s", error)

    async def admit(self, request: fastapi.Request | None) -> VersionConstraint | None:
        """Wait until the request's version constraint, if any, is met. Raises InvalidRequestError if it is not."""
        # Starlette keeps a JSON body's bytes here. SGLang drops the parsed body, so it may have to be parsed again.
        if request is None or FIELD.encode() not in getattr(request, "_body", b""):
            return None
        body = await request.json()
        if not isinstance(body, dict) or body.get(FIELD) is None:
            return None
        try:
            constraint = parse_constraint(body[FIELD])
        except ValueError as error:
            self._refuse(request, Failure(HTTPStatus.BAD_REQUEST, str(error), "invalid"))
        if constraint is not None and not self._is_served(constraint):
            await self._wait(constraint, request)
        return constraint

    def _is_served(self, constraint: VersionConstraint) -> bool:
        return any(self._versions.grants(constraint, label) for label in self._groups.labels_for_new_requests())

    def accepts(self, constraint: VersionConstraint, group: GroupLifecycle) -> bool:
        return self._versions.grants(constraint, self._groups.label_of(group))

    async def _wait(self, constraint: VersionConstraint, request: fastapi.Request) -> None:
        if constraint.wait and self._waiting >= self._max_waiting:
            full = f"{self._waiting} requests wait for another version of the weights already (--hold-queue)"
            self._refuse(request, Failure(HTTPStatus.SERVICE_UNAVAILABLE, full, "queue_full", RETRY_AFTER_S))
        until = clock.monotonic() + constraint.wait
        self._waiting += 1
        try:
            while not self._is_served(constraint):
                left = until - clock.monotonic()
                if left <= 0 or await request.is_disconnected():
                    served = " or ".join(sorted(self._groups.labels_for_new_requests()))
                    self._refuse(request, self._not_ready(constraint, served))
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(min(left, _DISCONNECT_POLL_INTERVAL_S)):
                        await self._changed.wait()
        finally:
            self._waiting -= 1

    def check(self, constraint: VersionConstraint, output: Any, request: fastapi.Request) -> None:
        """Raise VersionChangedError if a token violates the constraint. Add the first and last version to the response.

        The weights may have changed after the request was admitted, if generation was paused meanwhile.
        """
        for response in output if isinstance(output, list) else [output]:
            meta_info = response["meta_info"]
            if not meta_info.get("completion_tokens"):
                continue  # aborted before the first token
            spans = meta_info.get("weight_versions") or [{"version": meta_info[FIELD]}]
            for span in spans:
                if not self._versions.grants(constraint, span["version"]):
                    failure = self._not_ready(constraint, span["version"])
                    if (outcome := outcome_of(request)) is not None:
                        outcome.fail(failure)
                    raise VersionChangedError(failure.message)
            meta_info.update(weight_version_start=spans[0]["version"], weight_version_end=spans[-1]["version"])

    @staticmethod
    def _not_ready(constraint: VersionConstraint, served: str) -> Failure:
        message = f"weight_version: the request wants {constraint}, and version {served} serves; retry later"
        return Failure(HTTPStatus.CONFLICT, message, "weights", RETRY_AFTER_S)

    @staticmethod
    def _refuse(request: fastapi.Request, failure: Failure) -> NoReturn:
        if (outcome := outcome_of(request)) is not None:
            outcome.fail(failure)
        raise InvalidRequestError(failure.message)


@dataclass(frozen=True)
class AdmittedCall:
    """The `CallConstraint` of a call that has passed the gate."""

    versions: PolicyVersions
    constraint: VersionConstraint
    request: fastapi.Request = field(compare=False)

    def accepts(self, group: GroupLifecycle) -> bool:
        return self.versions.accepts(self.constraint, group)

    def check(self, output: Any) -> None:
        self.versions.check(self.constraint, output, self.request)
