"""How a feature joins the frontend process.

`features.frontend` builds the list of plugins. The server calls each hook on all of them in the order of that list,
unless the hook says otherwise. With an empty list, the frontend serves the worker groups of its own host and fails over
between them.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from sglang_kevlar.core.in_flight import WeightsConstraint

if TYPE_CHECKING:
    from fastapi import FastAPI, Request
    from sglang.srt.managers.tokenizer_manager import TokenizerManager
    from sglang.srt.server_args import ServerArgs
    from starlette.middleware import Middleware
    from starlette.routing import BaseRoute

    from sglang_kevlar.core.group_source import Channel, GroupSource
    from sglang_kevlar.core.groups import WorkerGroups
    from sglang_kevlar.core.in_flight import Call
    from sglang_kevlar.core.membership import Event
    from sglang_kevlar.core.weights_name import WeightsName
    from sglang_kevlar.http_common.midstream_errors import RelayedResponses
    from sglang_kevlar.http_common.service import Service
    from sglang_kevlar.observability.metrics import NoMetrics
    from sglang_kevlar.pod_protocol.request_report import FrontendRequests
    from sglang_kevlar.server.calls import ActiveCalls, AdapterRegistry
    from sglang_kevlar.server.control_requests import ControlRequests, FlushStoredKv
    from sglang_kevlar.server.failover import MakeHooks, SglangFailover

T = TypeVar("T")


class CallConstraint(WeightsConstraint, Protocol):
    def check(self, output: Any) -> None:
        """Is given each output of a call before its endpoint is. Raises InvalidRequestError to abort the call."""


@dataclass(frozen=True)
class Frontend:
    """The parts of a frontend, from which a plugin takes what its own objects need (`ServerPlugin.attach`)."""

    #: for SGLang's own API and state, and for the admin actions of `server.admin_mixin`
    manager: TokenizerManager
    failover: SglangFailover
    groups: WorkerGroups
    #: the source of this host's groups
    local_groups: GroupSource
    calls: ActiveCalls
    control: ControlRequests
    #: returns the call that the current task serves
    current_call: Callable[[], Call | None]
    #: returns the number of ranks in all worker groups, including lost ones; external workers have none
    count_ranks: Callable[[], int]
    metrics: NoMetrics


class StartupWatch(Protocol):
    """Looks for a first ready worker group outside this host, before there is an event loop."""

    def poll(self, timeout_s: float) -> Mapping[str, Any] | None:
        """The ``init_info`` of a ready group, or None. Blocks for at most ``timeout_s``."""

    def close(self) -> None: ...


class OtherFrontends(Protocol):
    """The other frontends of this launch. Only the first frontend sends control requests to the worker groups."""

    is_first: bool

    async def too(self, name: str, *arguments: Any) -> None:
        """In the first frontend, call the method ``name`` in all others. Elsewhere, do nothing."""

    async def call_others(self, name: str, *arguments: Any) -> dict[int, Any]:
        """Call the method ``name`` in all other frontends. Returns the results of those that respond."""

    async def ask_first(self, name: str, request: Any) -> Any:
        """Call the method ``name`` in the first frontend. Raises HTTPException."""


class Rollout:
    """A rolling weight update, as far as it concerns the server. This base class stands for "never"."""

    #: true while groups with old and new weights serve side by side
    in_progress = False

    def version_of(self, weights: WeightsName) -> str | None:
        """The operator's name of these weights, or None when no update is under way."""
        return None

    def refuse_if_in_progress(self) -> None:
        """Raise HTTPException 409 while an update is under way."""


@dataclass(frozen=True)
class FrontendDuties:
    """What a frontend does on behalf of its worker groups. The defaults are for replicas that run our scheduler."""

    #: replaces SGLang's warm-up, and returns whether it has succeeded
    warm_up: Callable[[ServerArgs], bool] | None = None
    #: replaces `AdapterRegistry`
    adapter_registry: type[AdapterRegistry] | None = None
    #: whether the admin routes that would leave groups different from each other get 501 (`server.refused_routes`)
    refuses_unsafe_routes: bool = True
    #: whether a stream that its group finds invalid, as for its grammar, gets status 400 instead of an error event
    refuses_invalid_streams: bool = True
    #: whether SGLang's --crash-dump-folder gets the requests of a crashed group (`server.crash_dumps`)
    writes_crash_dumps: bool = True
    #: whether a shutdown stops waiting when a group fails to start
    watches_starts: bool = True


class ServerPlugin:
    """A feature's part in the frontend. The hooks are listed in the order of the process's life.

    A constructor must have no side effects: a standby frontend builds its plugins while another frontend still serves.
    From `restore` on, hooks run on the event loop's thread. An ``Engine`` calls none of the HTTP and shutdown hooks.
    """

    # ---- launch, before there is an event loop -------------------------------------------------------------------

    def before_launch(self, server_args: ServerArgs) -> None:
        """This process has become the frontend, and SGLang's launch sequence is about to run."""

    def startup_watch(self, server_args: ServerArgs) -> StartupWatch | None:
        """The launch sequence is about to wait for the first ready worker group."""
        return None

    # ---- construction of the tokenizer manager -------------------------------------------------------------------

    def duties(self) -> FrontendDuties | None:
        """A replacement for the default `FrontendDuties`. The first result is used."""
        return None

    def make_metrics(self, groups: range) -> NoMetrics | None:
        """A replacement for `PrometheusMetrics`. Called only with --enable-metrics; the first result is used."""
        return None

    def group_source(self, server_args: ServerArgs, on_event: Callable[[Event], None]) -> GroupSource | None:
        """A further kind of worker group, which reports its changes to ``on_event``."""
        return None

    def request_hooks(self) -> Sequence[MakeHooks]:
        """Constructors of the feature's `RequestHooks` in the failover core."""
        return ()

    def make_control_requests(
        self, failover: SglangFailover, metrics: NoMetrics, flush_stored_kv: FlushStoredKv
    ) -> ControlRequests | None:
        """A replacement for `ControlRequests`. The first result is used."""
        return None

    def attach(self, frontend: Frontend) -> None:
        """All parts of the frontend exist, and nothing runs yet."""

    def other_frontends(self) -> OtherFrontends | None:
        """Called once, after all plugins are attached. The first result is used."""
        return None

    def rollout(self) -> Rollout | None:
        """Called once, after all plugins are attached. The first result is used."""
        return None

    # ---- construction of the HTTP application --------------------------------------------------------------------

    def response_middleware(self, routes: Sequence[BaseRoute]) -> Sequence[Middleware]:
        """Middleware directly around `OutcomeMiddleware`. ``routes`` are those of the endpoints that generate."""
        return ()

    def add_routes(self, app: FastAPI) -> None:
        """The server's own routes exist. Middleware added here ends up inside the key check and the limits."""

    def wrap_app(self, app: FastAPI) -> None:
        """The application has all routes and all other middleware. Middleware added here is the outermost."""

    # The services of the next two hooks start and close in this order, after `on_app_started`.

    def listeners(self, app: FastAPI) -> Sequence[Service]:
        """Further sockets at which the application answers. They come before the admin and metrics ports."""
        return ()

    def services(self) -> Sequence[Service]:
        """Background tasks. They come after the admin and metrics ports."""
        return ()

    # ---- start, on the event loop --------------------------------------------------------------------------------

    async def restore(self) -> None:
        """Take over the state that an earlier frontend has left. No group source has started yet."""

    async def start(self) -> None:
        """The group sources have started. The failover loop runs after this hook."""

    async def on_app_started(self, app: FastAPI) -> None:
        """SGLang's startup of the application is complete, and the server accepts no request yet."""

    # ---- generate calls; the server calls only those of these hooks that a plugin overrides ----------------------

    def check_call(self, obj: Any) -> None:
        """Raise to refuse a call before anything is done for it. The request is then relayed to no worker either."""

    async def admit_call(self, request: Request | None) -> CallConstraint | None:
        """Wait until a valid call may begin, or raise. A call with a constraint does not use the fast path."""
        return None

    def is_immediate_refusal(self, finish_reason: dict[str, Any]) -> bool:
        """A request was aborted. Returns True if its client gets an error response even though it asked for a stream.

        The plugin removes its own keys from ``finish_reason``.
        """
        return False

    # ---- worker groups -------------------------------------------------------------------------------------------

    async def prepare_group(self, channel: Channel) -> None:
        """A group has connected, and has got all earlier changes. It serves when this hook returns."""

    def check_restart(self, group: int) -> None:
        """Raise HTTPException to refuse a planned restart of a group."""

    def flush_stored_kv(self, serving: Collection[int]) -> None:
        """A cache flush is being sent to the groups in ``serving``. Invalidate the KV that other groups have left."""

    async def name_affected_requests(self, group: int, since: float, first_block: int | None, warning: str) -> None:
        """The first frontend's audit has a finding. `integrity.traffic.Traffic.affected` explains the arguments."""

    async def suspend_lending(self, recalls: bool) -> None:
        """The first frontend runs a control request, which must not reach the requests of other servers."""

    def requests_for_router(self) -> FrontendRequests | None:
        """Our router has polled another frontend, which adds this one's requests to its reply."""
        return None

    def serve_as_peer(self, sibling: str) -> bool:
        """In the first frontend: a sibling keeps failing its audits, and calls this for as long as it needs a peer.

        Returns whether this server has passed an audit since the first call, and is the peer of no other sibling.
        """
        return False

    def discard_replicated_kv(self) -> None:
        """In the first frontend: any frontend has found corrupt KV, and has discarded it on this server."""

    # ---- status and metrics --------------------------------------------------------------------------------------

    def status(self) -> dict[str, Any]:
        """The feature's fields of /kevlar/status."""
        return {}

    def local_group_status(self, group: int, epoch: int) -> dict[str, Any]:
        """The feature's fields of a group of this host in /kevlar/status."""
        return {}

    def count_ranks(self) -> int:
        """How many ranks the groups of `group_source` have, for ``num_gpus`` in /server_info."""
        return 0

    def update_metrics(self) -> None:
        """Called every few seconds with --enable-metrics."""

    # ---- shutdown after SIGTERM (`http_common.graceful_shutdown`) ------------------------------------------------

    def begin_drain(self) -> None:
        """The frontend is about to refuse new requests."""

    def admits_during_drain(self, headers: Sequence[tuple[bytes, bytes]]) -> bool:
        """Whether a new request with these HTTP headers is served all the same."""
        return False

    def relayed_responses(self) -> RelayedResponses | None:
        """The responses of other servers that pass through this frontend. The drain waits for them too."""
        return None

    def count_draining(self) -> int:
        """How many requests of the feature's own the drain still has to wait for. Polled during the drain."""
        return 0

    def release_requests(self) -> Sequence[str]:
        """Give up the requests that another frontend can resume, and return their ids. The server aborts them.

        Called when the drain times out, and again when it ends.
        """
        return ()

    async def end_drain(self) -> None:
        """No request is in flight any more. The failover loop and the group sources stop after this hook."""

    def on_stopped(self) -> None:
        """No group replies to this frontend any more. This is the last chance to tell clients something."""

    async def close(self) -> None:
        """The HTTP application has shut down. Called in reverse order of the list."""


def first_result(results: Iterable[T | None]) -> T | None:
    """The result of a hook of which only one plugin's counts."""
    return next((result for result in results if result is not None), None)


def overriding(plugins: Sequence[ServerPlugin], hook: Callable[..., Any]) -> list[ServerPlugin]:
    """The plugins that override this method of `ServerPlugin`, so that a request pays for no empty hook."""
    return [plugin for plugin in plugins if getattr(type(plugin), hook.__name__) is not hook]
