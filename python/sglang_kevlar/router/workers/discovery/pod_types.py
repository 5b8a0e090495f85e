"""Kubernetes API objects for pods. Each class declares only the fields that discovery reads."""

from __future__ import annotations

import msgspec

from sglang_kevlar.config.addresses import join_address


class Metadata(msgspec.Struct, frozen=True, rename="camel"):
    name: str = ""
    namespace: str = ""
    resource_version: str = ""
    #: Set once the pod has been deleted. Its containers may still be running.
    deletion_timestamp: str | None = None


class Condition(msgspec.Struct, frozen=True):
    type: str
    status: str


class Status(msgspec.Struct, frozen=True):
    address: str = msgspec.field(default="", name="podIP")
    phase: str = ""
    conditions: list[Condition] = []


class Spec(msgspec.Struct, frozen=True, rename="camel"):
    node_name: str = ""


class Pod(msgspec.Struct, frozen=True):
    metadata: Metadata
    status: Status = Status()
    spec: Spec = Spec()

    @property
    def name(self) -> str:
        return f"{self.metadata.namespace}/{self.metadata.name}"

    @property
    def is_gone(self) -> bool:
        """Whether the pod is terminating or has terminated. Neither can be undone."""
        return self.metadata.deletion_timestamp is not None or self.status.phase in ("Succeeded", "Failed")

    @property
    def is_ready(self) -> bool:
        """Whether the pod has an IP address and passes its readiness probes."""
        return bool(self.status.address) and Condition("Ready", "True") in self.status.conditions

    def url(self, port: int) -> str:
        return f"http://{join_address(self.status.address, port)}"


class PodList(msgspec.Struct, frozen=True):
    metadata: Metadata
    items: list[Pod]


class Change(msgspec.Struct, frozen=True):
    """A watch event."""

    #: ADDED, MODIFIED, DELETED, BOOKMARK (which carries only a resource version) or ERROR.
    type: str
    object: msgspec.Raw


class Failure(msgspec.Struct, frozen=True):
    """The body of an error response, or the object of an ERROR event."""

    code: int = 0
    message: str = ""
