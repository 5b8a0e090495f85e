"""The detokenizer of one epoch of a worker group."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import zmq

from sglang_kevlar.runtime.bootstrap import GroupMember, Incarnation, argument_parser, name_group, run_member
from sglang_kevlar.runtime.monitor.heartbeat import IDLE_INTERVAL_S

if TYPE_CHECKING:
    from sglang.srt.managers.detokenizer_manager import DetokenizerManager

#: Given SGLang's socket to the first frontend, returns a function that sends outputs instead, or None to use the
#: socket.
MakeOutputRouter = Callable[[Incarnation, zmq.Socket[bytes]], Callable[[Any], None] | None]


class HeartbeatSocket(zmq.Socket[bytes]):
    """Calls a function before each receive, and every `IDLE_INTERVAL_S` seconds while no message arrives."""

    # Declared here, because ZMQ would take an unknown attribute for a socket option.
    _on_poll: Callable[[], None]
    _socket: zmq.Socket[bytes]

    @classmethod
    def of(cls, socket: zmq.Socket[bytes], on_poll: Callable[[], None]) -> HeartbeatSocket:
        """Wrap ``socket``, which stays open as long as the wrapper exists."""
        wrapper = cls(shadow=socket.underlying)
        wrapper._on_poll, wrapper._socket = on_poll, socket
        wrapper.setsockopt(zmq.RCVTIMEO, int(IDLE_INTERVAL_S * 1000))
        return wrapper

    def recv(self, *args: Any, **kwargs: Any) -> Any:
        while True:
            self._on_poll()
            with suppress(zmq.Again):
                return super().recv(*args, **kwargs)


def _manager_class(incarnation: Incarnation, make_router: MakeOutputRouter | None = None) -> type[DetokenizerManager]:
    """A detokenizer that writes a heartbeat when it begins to work on a batch, and while it waits for the next one."""
    from sglang.srt.managers.io_struct import BaseBatchReq

    from sglang_kevlar.worker.messages import StartedReqOutput
    from sglang_kevlar.worker.streamed_text import TextDetokenizer

    heartbeat = incarnation.heartbeat

    class KevlarDetokenizer(TextDetokenizer):
        recv_from_scheduler: Any

        def init_request_dispatcher(self) -> None:
            super().init_request_dispatcher()
            dispatch: Any = self._request_dispatcher
            route = None if make_router is None else make_router(incarnation, self.send_to_tokenizer)

            def watched(message: Any) -> Any:
                heartbeat.detokenize(len(message.rids or ()) if isinstance(message, BaseBatchReq) else 0)
                output = message if isinstance(message, StartedReqOutput) else dispatch(message)
                if output is None or route is None:
                    return output
                route(output)
                return None  # otherwise SGLang would send it to the first frontend

            self._request_dispatcher: Any = watched

        def event_loop(self) -> None:
            self.recv_from_scheduler = HeartbeatSocket.of(self.recv_from_scheduler, heartbeat.listen)
            heartbeat.listen()
            incarnation.send({"status": "ready"})
            super().event_loop()

    return KevlarDetokenizer


def _run(membership: GroupMember, wire_types: Callable[[], list[type]], make_router: MakeOutputRouter) -> bool:
    server_args = membership.load_upstream()
    from sglang.srt.managers import detokenizer_manager as upstream

    from sglang_kevlar.worker.messages import register_wire_types

    register_wire_types(*wire_types())
    if membership.plan.kevlar.worker_groups > 1:
        name_group(upstream, membership.group)
    incarnation = membership.next_epoch()
    if incarnation is None:
        return True
    upstream.run_detokenizer_process(server_args, incarnation.port_args(), _manager_class(incarnation, make_router))
    return False  # SGLang's function returns only after an exception, which it has logged


def main(wire_types: Callable[[], list[type]], make_router: MakeOutputRouter) -> None:
    """Run the process. ``wire_types`` returns the features' message types; it is called once SGLang is imported."""
    membership = GroupMember(argument_parser().parse_args(), "detokenizer", "detokenizer")
    run_member(membership, lambda: _run(membership, wire_types, make_router))
