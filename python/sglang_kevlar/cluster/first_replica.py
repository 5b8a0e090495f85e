"""A frontend without worker groups of its own waits here, in its preparation, for the first group that fits its flags.

That group tells what SGLang decided on its hardware (`upstream.without_platform`). It need not be ready yet, so the
frontend starts while the group loads the model.
"""

from __future__ import annotations

import logging

import msgspec
import zmq

from sglang_kevlar.cluster.listener import Listener
from sglang_kevlar.cluster.protocol import JoinMessage, Setup
from sglang_kevlar.cluster.sessions.frontend_session import Sessions
from sglang_kevlar.cluster.sessions.link import Event, Joined
from sglang_kevlar.config import keys
from sglang_kevlar.config.checks import LaunchRefusedError
from sglang_kevlar.config.configuration import Configuration
from sglang_kevlar.config.plan import KevlarArgs

logger = logging.getLogger(__name__)

POLL_INTERVAL_S = 0.05
#: after this delay, the group tries to reach the frontend's own process
RECONNECT_DELAY_S = 2.0


class FirstReplica(Sessions):
    """Sessions that only serve to learn one group's configuration."""

    def __init__(
        self, launch_id: str, kevlar: KevlarArgs, given: Configuration, setup: Setup, adopts_commits: bool = False
    ) -> None:
        """``given``: the frontend's configuration, as far as its flags and the model tell it.

        ``adopts_commits``: accept a group that has another commit of the model, whose configuration may differ.
        """
        super().__init__(launch_id, given, kevlar.lease, setup)
        self._kevlar = kevlar
        self._adopts_commits = adopts_commits
        self._found: Configuration | None = None

    def wait(self) -> Configuration:
        """The frontend's configuration, with the first group's resolved values. Raises LaunchRefusedError."""
        at = self._kevlar.listen
        assert at is not None
        try:
            listener = Listener(at, keys.load(self._kevlar.cluster_key_file), self, self._on_event)
        except zmq.ZMQError as error:
            raise LaunchRefusedError(f"--listen {at}: {error}") from error
        logger.info("Waiting for the first worker group to join at %s. Its hardware decides SGLang's defaults.", at)
        try:
            while self._found is None:
                listener.poll(POLL_INTERVAL_S)
        finally:
            listener.close("the frontend is starting", RECONNECT_DELAY_S)
        return self._found

    def needs_other_commits(self, there: Configuration) -> bool:
        """Whether the frontend has to read the model again, from the commits of a group with this configuration."""
        if not self._adopts_commits or self.configuration.flags is None or there.flags is None:
            return False
        theirs = there.flags.commits
        return any(
            theirs.get(reference, commit) != commit for reference, commit in self.configuration.flags.commits.items()
        )

    def _differences(self, join: JoinMessage) -> list[str]:
        if self.needs_other_commits(join.configuration):
            own, there = self.configuration, join.configuration
            tokenizer = {name: digest for name, digest in own.other.items() if name == "tokenizer"}
            there = msgspec.structs.replace(there, model_digest=own.model_digest, other=there.other | tokenizer)
            join = msgspec.structs.replace(join, configuration=there)
        return super()._differences(join)

    def _on_event(self, event: Event) -> None:
        if self._found is not None or not isinstance(event, Joined) or (end := self.session(event.session)) is None:
            return
        logger.info("Worker group %s has joined. The frontend takes over its resolved flags.", event.identity.name)
        own, there = self.configuration, end.configuration
        assert own.flags is not None and there.flags is not None, "only nodes have none"
        flags = msgspec.structs.replace(there.flags, given=own.flags.given)
        self._found = msgspec.structs.replace(there, version=own.version, flags=flags)
