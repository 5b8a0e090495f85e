"""The links between the pods of `siblings_fleet`. They have latency and may break, and report as the real ones do."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from sglang_kevlar.siblings.lender import Client
from sglang_kevlar.siblings.neighbours import MAX_SIBLINGS
from sglang_kevlar.siblings.protocol import Request
from sglang_kevlar.siblings.source import Disconnect, Sibling

if TYPE_CHECKING:
    from kevlar_testing.sim.siblings_fleet import Fleet
    from kevlar_testing.sim.siblings_pod import Pod

#: of TCP, HTTP and the handshake
HANDSHAKE_TRIPS = 8
LATENCIES_S = (0.0005, 0.002, 0.02)


class End:
    """Implements `protocol.Link`."""

    is_congested = False
    peer: End

    def __init__(self, link: Link, receive: Callable[[Any], None], on_closed: Callable[[Disconnect], None]) -> None:
        self._link = link
        self._receive = receive
        self._on_closed = on_closed
        self._incoming: deque[Any] = deque()
        self.is_closed = False

    @property
    def _pod(self) -> Pod | None:
        return self._link.borrower if self is self._link.near else self._link.lender

    def send(self, message: Any) -> None:
        link = self._link
        if isinstance(message, Request):
            link.fleet.on_lent(link.borrower, message)
        if not self.is_closed and not link.is_cut:
            self.peer._incoming.append(message)
            link.fleet.loop.call_later(link.latency_s, self.peer._arrive)

    def _arrive(self) -> None:
        if self._pod is not None and self._pod.is_frontend_frozen:
            self._link.fleet.loop.call_at(self._pod.frontend_frozen_until, self._arrive)
            return
        message = self._incoming.popleft()
        if isinstance(message, Disconnect):
            self.fail(message)
        elif not self.is_closed:
            self._receive(message)

    def close(self) -> None:
        self.send(Disconnect("it has closed the connection", is_crash=True))
        self.is_closed = True

    def fail(self, disconnect: Disconnect) -> None:
        if not self.is_closed:
            self.close()
            self._on_closed(disconnect)


class Link:
    def __init__(self, fleet: Fleet, borrower: Pod, sibling: Sibling) -> None:
        self.fleet = fleet
        self.borrower = borrower
        self.lender: Pod | None = None
        self.is_cut = False
        self.latency_s = random.Random(f"{fleet.seed} {borrower.address} {sibling.address}").choice(LATENCIES_S)
        source = borrower.siblings.source
        self.near = End(self, partial(source.on_message, sibling), partial(source.on_disconnected, sibling))
        self.far = End(self, self._receive_at_lender, lambda _: self._detach())
        self.near.peer = self.far
        self.far.peer = self.near
        self._client = Client(self.far, borrower.address)
        fleet.loop.call_later(HANDSHAKE_TRIPS * self.latency_s, self._connect, sibling)

    def _connect(self, sibling: Sibling) -> None:
        if self.near.is_closed or self.is_cut:
            return
        lender = self.fleet.at(sibling.address)
        if lender is None or lender.is_terminating:
            self.near.fail(Disconnect("it refuses the connection"))
        elif lender.is_frontend_frozen or self.borrower.is_frontend_frozen:
            wakes_at = max(lender.frontend_frozen_until, self.borrower.frontend_frozen_until)
            self.fleet.loop.call_at(wakes_at, self._connect, sibling)
        elif lender is self.borrower:
            self.near.fail(Disconnect("it is this server", is_own=True))
        elif lender.flags != self.borrower.flags:
            self.near.fail(Disconnect("it has other flags", is_mismatch=True))
        else:
            self.lender = lender
            self.borrower.siblings.source.on_connected(sibling, lender.address)
            lender.siblings.lender.attach(self._client)

    def _receive_at_lender(self, message: Any) -> None:
        self.lender.siblings.lender.on_client_message(self._client, message)

    def _detach(self) -> None:
        if self.lender is not None:
            self.lender.siblings.lender.detach(self._client)

    def cut(self) -> None:
        """Nothing passes any more, which each end notices after --lease."""
        self.is_cut = True
        for end in (self.near, self.far):
            self.fleet.loop.call_later(self.borrower.args.lease, end.fail, Disconnect("it is silent"))


class Network:
    def __init__(self, fleet: Fleet) -> None:
        self._fleet = fleet
        self._links: list[Link] = []

    def dialler_of(self, pod: Pod) -> Callable[[Sibling], End]:
        def dial(sibling: Sibling) -> End:
            self._links = [link for link in self._links if not (link.near.is_closed and link.far.is_closed)]
            self._links.append(Link(self._fleet, pod, sibling))
            is_open = (link.borrower is pod and not link.near.is_closed for link in self._links)
            self._fleet.check(sum(is_open) <= MAX_SIBLINGS, "a pod has more than four links")
            self._fleet.coverage["dialled"] += 1
            return self._links[-1].near

        return dial

    def cut_links_of(self, pod: Pod) -> None:
        for link in self._links:
            if pod in (link.borrower, link.lender):
                link.cut()

    def on_frontend_frozen(self, pod: Pod, seconds: float) -> None:
        """The other end of each link closes it after --lease."""
        for link in self._links if seconds > pod.args.lease else ():
            if link.lender is not None and pod in (link.borrower, link.lender):
                other = link.far if pod is link.borrower else link.near
                self._fleet.loop.call_later(pod.args.lease, other.fail, Disconnect("it is silent"))

    def close_borrowers_of(self, pod: Pod) -> None:
        for link in self._links:
            if link.lender is pod:
                link.far.fail(Disconnect("it is shutting down"))

    def on_exit(self, pod: Pod, is_silent: bool) -> None:
        if is_silent:
            self.cut_links_of(pod)
        for link in self._links:
            if link.borrower is pod:
                link.near.close()
            elif link.lender is pod:
                link.far.close()
