"""Wires a frontend to its peers: those that --peers names, or the other frontends of the same launch."""

from __future__ import annotations

import hashlib
import logging
import secrets
import ssl
from typing import TYPE_CHECKING, Any

from sglang_kevlar.cluster import hosts, sockets
from sglang_kevlar.cluster.listener import Listener
from sglang_kevlar.cluster.protocol import Identity
from sglang_kevlar.cluster.sessions.frontend_session import Sessions
from sglang_kevlar.cluster.sessions.link import TICK_INTERVAL_S
from sglang_kevlar.config import address_flags, keys
from sglang_kevlar.config.addresses import join_address
from sglang_kevlar.config.configuration import Configuration
from sglang_kevlar.config.plan import LaunchPlan, Paths
from sglang_kevlar.streams.peers.forward import UNIX
from sglang_kevlar.streams.peers.links import PeerLinks
from sglang_kevlar.streams.peers.records import PeerRecords
from sglang_kevlar.streams.peers.takeover import PeerTakeover
from sglang_kevlar.streams.resumable.registry import ResumableStreams
from sglang_kevlar.version import __version__

if TYPE_CHECKING:
    from sglang_kevlar.cluster.source import GroupSessions

logger = logging.getLogger(__name__)

#: Tick interval of sessions within one host. It can be long, because a process exit is noticed immediately there. There
#: may be many sessions, and ticks are most of their cost.
LOCAL_TICK_INTERVAL_S = 0.25

#: These addresses mean "listen on all interfaces", and cannot be connected to.
_WILDCARD_HOSTS = ("0.0.0.0", "::", "[::]", "*", "")


def identity_of(plan: LaunchPlan, server_args: Any) -> Identity | None:
    """The name and address of this frontend process, or None without --peers."""
    args = plan.kevlar
    if args.frontend_name is None or args.listen is None:
        return None
    # The HTTP server listens at --host, which may be of another network than --advertise.
    addresses = [plan.host, args.advertise or "", address_flags.address(args.listen)[0]]
    own = plan.host if keys.is_loopback(plan.host) else "127.0.0.1"
    host = next((host for host in addresses if host not in _WILDCARD_HOSTS and not keys.is_loopback(host)), own)
    if keys.is_loopback(plan.host) and host != own:
        logger.warning("--host %s: frontends on other hosts cannot forward requests to this frontend", plan.host)
    certificate = server_args.ssl_certfile
    url = f"{'https' if certificate else 'http'}://{join_address(host, plan.port)}"
    is_pinned = certificate and not server_args.enable_ssl_refresh  # a renewed certificate has another digest
    return Identity(
        kind="frontend",
        name=args.frontend_name,
        host=args.host_label or hosts.label(),
        instance=secrets.token_hex(4),
        url=url,
        certificate=_digest_of(certificate) if is_pinned else b"",
    )


def _digest_of(certificate: str) -> bytes:
    """The SHA-256 of the first certificate in a PEM file, which is the server's own."""
    with open(certificate, encoding="utf-8") as file:
        _, begin, rest = file.read().partition(ssl.PEM_HEADER)
    own = begin + rest.partition(ssl.PEM_FOOTER)[0] + ssl.PEM_FOOTER
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(own)).digest()


def start_on_shared_port(plan: LaunchPlan, paths: Paths, runs: ResumableStreams, app: Any) -> PeerTakeover:
    """Like `start`, for the frontends of one launch. They connect over Unix sockets, and share one configuration."""
    identity = Identity(
        kind="frontend",
        name=_frontend_name(paths.frontend),
        host="here",
        instance=secrets.token_hex(4),
        url=f"{UNIX}{paths.passed_on}",
    )
    configuration = Configuration(
        version=__version__, upstream=plan.upstream, model="", model_digest=plan.launch_id, tp=plan.tp_size,
        pp=plan.pp_size, dtype="", kv_cache_dtype="", page_size=1, context_length=1,
    )  # fmt: skip
    sessions = Sessions(identity.name, configuration, plan.kevlar.lease, identity=identity)
    addresses = {
        _frontend_name(number): f"{sockets.UNIX}{Paths(paths.run_dir, number).peers}"
        for number in range(plan.frontends)
    }
    own = addresses.pop(identity.name)
    listener = Listener(own, None, sessions, lambda event: peers.links.on_session(event), LOCAL_TICK_INTERVAL_S)
    peers = _connect(plan, identity, addresses, configuration, None, listener, runs, app, LOCAL_TICK_INTERVAL_S)
    peers.records.peers_stop_together = True
    listener.start()
    peers.links.start()
    return peers


def _frontend_name(number: int) -> str:
    """The peer name of a frontend within its launch. Zero-padded, because the name that sorts first dials."""
    return f"frontend{number:02}"


def start(
    plan: LaunchPlan, identity: Identity, sessions: GroupSessions, runs: ResumableStreams, app: Any
) -> PeerTakeover:
    """Connect to the frontends of --peers. Call on the event loop, after ``sessions`` has started and before the HTTP
    server accepts requests."""
    args = plan.kevlar
    assert args.peers is not None and plan.configuration is not None
    service = address_flags.peer_service(args.peers)
    addresses = {} if service else address_flags.peer_addresses(args.peers)
    others = {name: at for name, at in addresses.items() if name != identity.name}
    key = keys.load(args.cluster_key_file)
    peers = _connect(plan, identity, others, plan.configuration, key, sessions.listener, runs, app, service=service)
    sessions.on_peer_event = peers.links.on_session
    peers.links.start()
    return peers


def _connect(
    plan: LaunchPlan,
    identity: Identity,
    others: dict[str, str],
    configuration: Configuration,
    key: keys.ClusterKey | None,
    listener: Listener,
    runs: ResumableStreams,
    app: Any,
    tick: float = TICK_INTERVAL_S,
    service: str | None = None,
) -> PeerTakeover:
    args = plan.kevlar
    expected = others if service is None else [service]  # a placeholder until peers have sent their records
    records = PeerRecords(identity.name, identity.instance, expected, args.stream_memory << 20, args.stream_retention)
    links = PeerLinks(identity, others, configuration, key, listener, records, tick, service)
    peers = PeerTakeover(runs, records, links, app)
    records.links = links
    records.adopt, records.abandon = peers.adopt_all, runs.abandon
    runs.recorder, runs.elsewhere = records, peers
    return peers
