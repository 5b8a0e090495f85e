"""Pods of a Kubernetes cluster, as its API server describes them. Each class has the fields that we read."""

from __future__ import annotations

import msgspec


class Metadata(msgspec.Struct, frozen=True, rename="camel"):
    name: str = ""
    namespace: str = ""
    resource_version: str = ""
    #: None unless somebody has deleted the pod, which may still run
    deletion_timestamp: str | None = None


class Condition(msgspec.Struct, frozen=True):
    type: str
    status: str


class Status(msgspec.Struct, frozen=True):
    address: str = msgspec.field(default="", name="podIP")
    phase: str = ""
    conditions: list[Condition] = []


class Pod(msgspec.Struct, frozen=True):
    metadata: Metadata
    status: Status = Status()

    @property
    def name(self) -> str:
        return f"{self.metadata.namespace}/{self.metadata.name}"

    @property
    def is_gone(self) -> bool:
        """It terminates, or has ended: nothing brings it back."""
        return self.metadata.deletion_timestamp is not None or self.status.phase in ("Succeeded", "Failed")

    @property
    def is_ready(self) -> bool:
        """Whether its readiness probes say so."""
        return bool(self.status.address) and Condition("Ready", "True") in self.status.conditions

    def url(self, port: int) -> str:
        address = self.status.address
        return f"http://[{address}]:{port}" if ":" in address else f"http://{address}:{port}"


class PodList(msgspec.Struct, frozen=True):
    metadata: Metadata
    items: list[Pod]


class Change(msgspec.Struct, frozen=True):
    """An event of a watch."""

    #: ADDED, MODIFIED, DELETED, BOOKMARK, which has nothing but a version, or ERROR
    type: str
    object: msgspec.Raw


class Failure(msgspec.Struct, frozen=True):
    """What is said in the place of an answer, and with the change ERROR."""

    code: int = 0
    message: str = ""
