"""Maintenance of worker groups, one at a time: drain, restart and rolling weight update."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from sglang_kevlar.ctl.server import CommandError, Server, UnreachableError
from sglang_kevlar.ctl.tables import progress

Group = dict[str, Any]
POLL_INTERVAL_S = 0.25
#: Time allowed for requests to migrate after the grace period has expired.
MIGRATION_TIMEOUT_S = 10.0
_SERVING = ("ready", "suspect")


@dataclass
class Maintenance:
    """Runs maintenance operations through the admin API, and polls the status until they finish.

    Args:
        log: Called with a progress line for each step.
        grace: Seconds that in-flight requests may keep running in their group before they migrate.
        timeout: Timeout of each further step, in seconds.
        force: Proceed even if no other group is serving, and restart without draining.
    """

    server: Server
    log: Callable[[str], None]
    grace: float
    timeout: float
    force: bool = False
    clock: Callable[[], float] = time.monotonic
    sleep: Callable[[float], None] = time.sleep

    def drain(self, number: int) -> None:
        """Drain a group and wait until it is empty. Raises CommandError; after a timeout the group keeps draining."""
        self._require_other_serving_group(self._group(number))
        self._drain_and_wait(number)

    def undrain(self, number: int) -> None:
        """Raises CommandError if the drain has ended, but the worker's weights keep requests away from it."""
        self.server.maintain(number, "undrain")
        if (group := self._group(number)).get("weights_outdated"):
            raise CommandError(f"group {number} is no longer drained, but is outdated: {group['cause']}")

    def restart_all(self) -> list[dict[str, Any]]:
        """Restart all groups in order. Raises CommandError at the first failure, and skips the remaining groups."""
        numbers = [int(group["id"]) for group in self.server.status()["groups"]]
        done: list[dict[str, Any]] = []
        for number in numbers:
            try:
                done.append(self.restart(number))
            except CommandError as failure:
                left = ", ".join(map(str, numbers[len(done) + 1 :])) or "none"
                stopped = type(failure)(f"{failure} (restarted: {len(done)} of {len(numbers)}; skipped: {left})")
                raise stopped from failure
        return done

    def restart(self, number: int) -> dict[str, Any]:
        """Restart a group and wait until it is ready. Raises CommandError.

        An external worker keeps its process: its requests migrate, and the router connects to it again.
        """
        group = self._group(number)
        is_external = group.get("link") == "http"
        if group["state"] == "down":
            outlook = "the router cannot restart an external worker" if is_external else "will restart automatically"
            raise CommandError(f"group {number} is down and {outlook} ({group.get('cause') or '-'})")
        has_requests = group["state"] != "starting"
        if has_requests:
            self._require_other_serving_group(group)
        before, started = int(group["epoch"]), self.clock()
        was_draining = group["state"] == "draining"
        try:
            if has_requests and not self.force:
                self._drain_and_wait(number)
            # The server may reject this, for example if the group has just crashed. It is then empty too.
            self.server.maintain(number, "restart")
        except BaseException:
            if not self.force and not was_draining:
                # Whatever failed, do not leave the group drained.
                self.server.maintain(number, "undrain")
            raise
        self.log(f"group {number}: {'reconnecting' if is_external else 'restarting'}")
        for status in self._poll_status(self.timeout):
            if status is None:
                continue
            group = next((g for g in status["groups"] if g["id"] == number), {})
            if group.get("state") == "ready" and int(group["epoch"]) > before:
                elapsed = self.clock() - started
                self.log(f"group {number}: ready, epoch {group['epoch']}, after {elapsed:.1f} s")
                return {"group": number, "epoch": group["epoch"], "seconds": round(elapsed, 3), "external": is_external}
        cause = group.get("cause") or group.get("state") or "not in the status"
        raise CommandError(f"group {number} is not ready after {self.timeout:g} s: {cause}")

    def roll_weights(self, model_path: str, version: str | None, load_format: str | None) -> dict[str, Any]:
        """Start a rolling weight update and wait until all groups have the new weights.

        Raises CommandError. After a timeout, the update continues on the server.
        """
        fields = {"model_path": model_path, "weight_version": version, "load_format": load_format}
        self.server.roll_weights(**fields, grace=self.grace)
        reported, waited_since = "", self.clock()
        # Time out only on a lack of progress: the total duration grows with the number of groups.
        while self.clock() - waited_since < self.grace + self.timeout:
            self.sleep(POLL_INTERVAL_S)
            try:
                status = self.server.status()
            except UnreachableError:
                continue
            update = status.get("weights")
            if update is None:
                raise CommandError("the frontend restarted during the update; run `status` to see each group's weights")
            if update["state"] == "failed":
                # SGLang takes a missing folder for a Hugging Face id, and reports that id as invalid.
                is_missing = os.path.isabs(model_path) and not os.path.exists(model_path)
                hint = f"\n{model_path} does not exist here. Check that every host has it." if is_missing else ""
                raise CommandError(f"the update failed; no group has the new weights: {update['error']}{hint}")
            if update["state"] == "done":
                for group in status["groups"]:
                    if group["state"] not in _SERVING:
                        self.log(
                            f"group {group['id']} is {group['state']}; it will load the new weights before serving"
                        )
                return update
            step = f"{update['doing']}; {progress(update)}"
            if step != reported:
                self.log(step)
                reported, waited_since = step, self.clock()
        raise CommandError(f"no progress for {self.grace + self.timeout:g} s: {reported}")

    def _drain_and_wait(self, number: int) -> None:
        self.server.maintain(number, "drain", grace=self.grace)
        reported, running = -1, 0
        for status in self._poll_status(self.grace + MIGRATION_TIMEOUT_S + self.timeout):
            if status is None:
                continue
            group = next((g for g in status["groups"] if g["id"] == number), None)
            if group is not None and group.get("grace_left_s", 0.0) is None:
                raise CommandError(
                    f"group {number} is no longer draining: it rejoined or was undrained, or the frontend restarted"
                )
            running = 0 if group is None else int(group["running"])
            if running != reported:
                self.log(f"group {number}: draining, {running} requests running")
                reported = running
            if not running:
                return
        raise CommandError(
            f"group {number}: {running} requests are still running: they cannot migrate, or no other group is serving"
        )

    def _poll_status(self, seconds: float) -> Iterator[dict[str, Any] | None]:
        """Poll the status for ``seconds``. Yields None while the server is unreachable, as in a frontend restart."""
        end = self.clock() + seconds
        while True:
            last = self.clock() >= end
            try:
                yield self.server.status()
            except UnreachableError:
                if last:
                    raise
                yield None
            if last:
                return
            self.sleep(POLL_INTERVAL_S)

    def _require_other_serving_group(self, group: Group) -> None:
        others = [g for g in self.server.status()["groups"] if g["id"] != group["id"] and g["state"] in _SERVING]
        if not others and not self.force:
            raise CommandError(
                f"no group other than {group['id']} is serving, so all requests would wait until it is back; "
                "use --force to proceed anyway"
            )

    def _group(self, number: int) -> Group:
        groups = self.server.status()["groups"]
        found: Group | None = next((group for group in groups if group["id"] == number), None)
        if found is None:
            known = ", ".join(str(group["id"]) for group in groups) or "none"
            raise CommandError(f"there is no group {number}; known groups: {known}")
        return found
