"""The detokenizer of one epoch of a worker group."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import zmq

from sglang_kevlar.runtime.bootstrap import GroupMember, Incarnation, argument_parser, name_group, run_member
from sglang_kevlar.runtime.monitor.heartbeat import TURN

if TYPE_CHECKING:
    from sglang.srt.managers.detokenizer_manager import DetokenizerManager


class TurningSocket(zmq.Socket[bytes]):
    """Calls a function before each message that it receives, and every `TURN` until one comes."""

    # Declared here, because ZMQ would take an unknown attribute for a socket option.
    _on_turn: Callable[[], None]
    _socket: zmq.Socket[bytes]

    @classmethod
    def of(cls, socket: zmq.Socket[bytes], on_turn: Callable[[], None]) -> TurningSocket:
        """The same socket, which this object keeps open."""
        turning = cls(shadow=socket.underlying)
        turning._on_turn, turning._socket = on_turn, socket
        turning.setsockopt(zmq.RCVTIMEO, int(TURN * 1000))
        return turning

    def recv(self, *args: Any, **kwargs: Any) -> Any:
        while True:
            self._on_turn()
            with suppress(zmq.Again):
                return super().recv(*args, **kwargs)


def _manager_class(incarnation: Incarnation) -> type[DetokenizerManager]:
    """A detokenizer that writes a heartbeat when it begins to work on a batch, and while it waits for the next one."""
    from sglang.srt.managers.io_struct import BaseBatchReq

    from sglang_kevlar.features.messages import wire_types
    from sglang_kevlar.streams.shared_port.output_demux import ToOwners, further_frontends
    from sglang_kevlar.worker.messages import register_wire_types
    from sglang_kevlar.worker.streamed_text import TextDetokenizer

    register_wire_types(*wire_types())
    heartbeat = incarnation.heartbeat
    further = further_frontends(incarnation.plan, incarnation.paths, incarnation.group, incarnation.epoch)

    class KevlarDetokenizer(TextDetokenizer):
        recv_from_scheduler: Any

        def init_request_dispatcher(self) -> None:
            super().init_request_dispatcher()
            dispatch: Any = self._request_dispatcher
            owners = None if further is None else ToOwners(self.send_to_tokenizer, further)

            def watched(message: Any) -> Any:
                heartbeat.detokenize(len(message.rids or ()) if isinstance(message, BaseBatchReq) else 0)
                output = dispatch(message)
                if output is None or owners is None:
                    return output
                owners.send_output(output)
                return None  # upstream would send it to the first frontend

            self._request_dispatcher: Any = watched

        def event_loop(self) -> None:
            self.recv_from_scheduler = TurningSocket.of(self.recv_from_scheduler, heartbeat.listen)
            heartbeat.listen()
            incarnation.send({"status": "ready"})
            super().event_loop()

    return KevlarDetokenizer


def _run(membership: GroupMember) -> bool:
    server_args = membership.load_upstream()
    from sglang.srt.managers import detokenizer_manager as upstream

    if membership.plan.kevlar.worker_groups > 1:
        name_group(upstream, membership.group)
    incarnation = membership.next_epoch()
    if incarnation is None:
        return True
    upstream.run_detokenizer_process(server_args, incarnation.port_args(), _manager_class(incarnation))
    return False  # upstream's function returns only after an exception, which it has logged


def main() -> None:
    membership = GroupMember(argument_parser().parse_args(), "detokenizer", "detokenizer")
    run_member(membership, lambda: _run(membership))
