"""Links between siblings over real sockets: who gets one, and what a stranger learns."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import hashlib
import socket
import ssl
from pathlib import Path
from types import SimpleNamespace

import httpx
import msgspec
import pytest
from starlette.responses import JSONResponse

from kevlar_testing.certificates import certificate
from kevlar_testing.fakes.relay_world import eventually
from kevlar_testing.fakes.served_app import serving
from kevlar_testing.fakes.sibling_link import borrowing
from sglang_kevlar.config.configuration import Configuration, Flags
from sglang_kevlar.core.group_source import CannotSendError
from sglang_kevlar.siblings import connection as connection_module
from sglang_kevlar.siblings import dialler, handshake, route
from sglang_kevlar.siblings.connection import Connection, LinkError
from sglang_kevlar.siblings.handshake import Identity
from sglang_kevlar.siblings.locations import Location
from sglang_kevlar.siblings.neighbours import Neighbours
from sglang_kevlar.siblings.protocol import PATH, SIBLING_VERSION, Cancel, DiscardKv, Hello, Offer, Request
from sglang_kevlar.siblings.route import LendingRoute, Links
from sglang_kevlar.siblings.source import Disconnect

KEY = b"a key that nobody may see"


def identity(launch: str, key: bytes = KEY, kind: str = "cluster key", version: str = "1", **flags: str) -> Identity:
    model = {"upstream": "1.0.1", "model": "Llama", "model_digest": "d", "dtype": "float32", "kv_cache_dtype": "auto"}
    sizes = {"tp": 1, "pp": 1, "page_size": 1, "context_length": 64}
    given = {name: value for name, value in flags.items() if not name.startswith("watermark")}
    configuration = Configuration(version=version, **model, **sizes, other=flags, flags=Flags(given=given))
    return Identity(f"{launch}:30000", launch, configuration, kind, key)


class RecordingLender:
    def __init__(self) -> None:
        self.clients, self.discards = [], []
        self.messages = asyncio.Queue()

    def attach(self, client) -> None:
        self.clients.append(client)
        client.link.send(Offer(tokens=7))

    def detach(self, client) -> None:
        self.clients.remove(client)
        self.messages.put_nowait("detached")

    def on_client_message(self, client, message) -> None:
        self.messages.put_nowait(message)


@contextlib.asynccontextmanager
async def lending(own: Identity, listed: list[str] = [], **options):  # noqa: B006 - it is not changed
    lender = RecordingLender()
    lender.neighbours = Neighbours()
    lender.neighbours.listed = listed
    links = Links(lender, own, 30, lender.neighbours, lender.discards.append)
    async with serving(LendingRoute(JSONResponse({}, 404), links), **options) as lender.port:
        lender.links = links
        yield lender
        links.close()


@contextlib.asynccontextmanager
async def wiretap(port: int, seen: bytearray):
    async def copy(reader, writer) -> None:
        with contextlib.suppress(OSError), contextlib.closing(writer):
            while data := await reader.read(1 << 16):
                seen.extend(data)
                writer.write(data)

    async def relay(reader, writer) -> None:
        to_reader, to_writer = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(copy(reader, to_writer), copy(to_reader, writer))

    async with await asyncio.start_server(relay, "127.0.0.1", 0) as server:
        yield server.sockets[0].getsockname()[1]


@pytest.mark.io
@pytest.mark.parametrize(
    "flag", ["watermark_key", "hicache_storage_backend_extra_config", "unified_cache_external_linker_config"]
)
async def test_siblings_of_two_versions_exchange_messages_without_showing_a_secret(flag: str) -> None:
    seen, large = bytearray(), Request(1, "a", "", bytes(8 << 20))
    async with (
        lending(identity("lender", version="2", **{flag: "0badc0de"})) as lender,
        wiretap(lender.port, seen) as port,
        borrowing(identity("borrower", **{flag: "0badc0de"}), port) as end,
    ):
        assert [await end.next(), await end.next()] == ["lender:30000", Offer(tokens=7)]
        for message in (large, DiscardKv(), Cancel("a")):
            end.link.send(message)
        assert [await lender.messages.get(), await lender.messages.get()] == [large, Cancel("a")]
        assert lender.discards == ["borrower:30000"]
        end.link.close()
        assert await lender.messages.get() == "detached"
    assert b"float32" in seen and KEY not in seen and b"0badc0de" not in seen


@pytest.mark.io
@pytest.mark.parametrize("key", [KEY, b"another"])
async def test_an_upgraded_or_restarted_sibling_is_tried_again_as_soon_as_it_connects(key: bytes) -> None:
    upgraded, idle, elsewhere = listed = ["127.0.0.1:1", "127.0.0.1:2", "10.0.0.1:1"]
    async with lending(identity("lender"), listed) as lender:
        for address in listed:
            lender.neighbours.on_rejected(address, "of no use", 0.0, is_mismatch=True, was_idle=address == idle)
        async with borrowing(identity("borrower", key), lender.port) as end:
            await end.next()
        assert lender.neighbours.wanted([], [], 0.0) == ([upgraded] if key == KEY else [])
        assert {idle, elsewhere} <= lender.neighbours.rejections.keys()


@pytest.mark.io
async def test_servers_of_two_protocols_are_no_siblings() -> None:
    class OfNextProtocol(Identity):
        def hello(self) -> Hello:
            return msgspec.structs.replace(super().hello(), version=SIBLING_VERSION + 1)

    async with (
        lending(OfNextProtocol(**vars(identity("lender")))) as lender,
        borrowing(identity("borrower"), lender.port) as end,
    ):
        reason = f"it has version {SIBLING_VERSION + 1} of the sibling protocol, and this server {SIBLING_VERSION}"
        assert await end.next() == Disconnect(reason, is_mismatch=True)
    assert not lender.clients


@pytest.mark.io
async def test_a_clients_long_request_id_ends_no_link() -> None:
    rid = "r" * 100_000
    async with lending(identity("lender")) as lender, borrowing(identity("borrower"), lender.port) as end:
        assert await end.next() == "lender:30000"
        for message in (Request(1, rid, "", b""), Cancel(rid)):
            end.link.send(message)
            assert await lender.messages.get() == message


@pytest.mark.io
@pytest.mark.parametrize(
    ("stranger", "reason"),
    [
        (identity("other", key=b"another"), "it does not accept this server's cluster key"),
        (identity("other", key=b"", kind="no key"), "its key differs: cluster key here, no key there"),
        (identity("other", kind="API key"), "its key differs: cluster key here, API key there"),
    ],
)
async def test_a_server_with_another_key_learns_nothing_about_the_borrower(stranger: Identity, reason: str) -> None:
    seen = bytearray()
    async with (
        lending(stranger) as lender,
        wiretap(lender.port, seen) as port,
        borrowing(identity("borrower"), port) as end,
    ):
        assert await end.next() == Disconnect(reason, is_mismatch=True)
    assert not lender.clients and b"float32" not in seen


@pytest.mark.io
async def test_a_server_that_only_pretends_to_have_the_key_gets_no_link(monkeypatch) -> None:
    async def pretend(connection: Connection, own: Identity, theirs) -> str:
        connection.send(own.hello())
        connection.send(handshake.Welcome("impostor:1"))
        await asyncio.Event().wait()

    monkeypatch.setattr(handshake, "as_lender", pretend)
    async with lending(identity("impostor")) as lender, borrowing(identity("borrower"), lender.port) as end:
        assert (await end.next()).reason == "it has another key"


@pytest.mark.io
@pytest.mark.parametrize("flag", ["kv_cache_dtype_x", "attention_backend", "watermark_key"])
@pytest.mark.parametrize("side", [0, 1])
async def test_a_flag_that_only_one_side_has_is_named(flag: str, side: int) -> None:
    own, other = (identity(f"pod{each}", **({flag: "x"} if each == side else {})) for each in (0, 1))
    async with lending(other) as lender, borrowing(own, lender.port) as end:
        disconnect = await end.next()
    assert disconnect.is_mismatch and f"other flags: {flag}" in disconnect.reason


@pytest.mark.io
async def test_a_server_recognizes_itself_and_a_server_without_siblings() -> None:
    async with lending(identity("pod")) as lender, borrowing(identity("pod"), lender.port) as end:
        assert (await end.next()).is_own
    async with serving(JSONResponse({}, 404)) as port, borrowing(identity("pod"), port) as end:
        assert await end.next() == Disconnect(
            "it answers 404 at /sibling; is it SGLang-Kevlar, with --siblings?", is_mismatch=True
        )


@pytest.mark.io
@pytest.mark.parametrize("is_own_certificate", [True, False])
async def test_with_tls_the_lender_vouches_for_its_certificate(tmp_path: Path, is_own_certificate: bool) -> None:
    certificate_file, key_file = certificate(tmp_path)
    der = ssl.PEM_cert_to_DER_cert(Path(certificate_file).read_text()) if is_own_certificate else b"a proxy's"
    own = dataclasses.replace(identity("lender"), certificates=lambda: [hashlib.sha256(der).digest()])
    async with (
        lending(own, ssl_certfile=certificate_file, ssl_keyfile=key_file) as lender,
        borrowing(identity("borrower"), lender.port, has_tls=True) as end,
    ):
        refusal = Disconnect("its TLS certificate is not the one that it says it has", is_mismatch=True)
        assert await end.next() == ("lender:30000" if is_own_certificate else refusal)


@pytest.mark.io
@pytest.mark.parametrize(("kind", "is_served"), [("no key", False), ("API key", True)])
async def test_an_address_counts_as_the_fleets_once_the_name_has_listed_it(kind: str, is_served: bool) -> None:
    listed = ["10.0.0.1:30000"]
    async with (
        lending(identity("lender", kind=kind), listed) as lender,
        borrowing(identity("borrower", kind=kind), lender.port) as end,
    ):
        await end.next()
        await end.next()
        (client,) = lender.clients
        assert (not client.refusal(), client.is_member(), client.has_key) == (is_served, False, is_served)
        listed[:] = ["127.0.0.2:30000"]
        assert (client.refusal(), client.is_member()) == ("", True)
        listed.clear()
        assert (client.refusal(), client.is_member()) == ("", True)
        end.link.send(DiscardKv())
        end.link.send(Cancel("a"))
        assert (await lender.messages.get(), lender.discards) == (Cancel("a"), [])


@pytest.mark.io
@pytest.mark.parametrize(("kind", "makes_way"), [("no key", True), ("cluster key", False)])
async def test_beyond_the_limit_of_borrowers_a_stranger_makes_way(monkeypatch, kind: str, makes_way: bool) -> None:
    monkeypatch.setattr(route, "MAX_BORROWERS", 1)
    async with lending(identity("lender", kind=kind)) as lender, borrowing(identity("a", kind=kind), lender.port) as a:
        await a.next()
        await a.next()
        async with borrowing(identity("b", kind=kind), lender.port) as b:
            await b.next()
            assert isinstance(await (a if makes_way else b).next(), Disconnect)


@pytest.mark.io
@pytest.mark.parametrize("body", [b"", b"{}", bytes(64), b"\xff" * 64, b"\x00\x00\x00\x04" + bytes(20)])
async def test_any_other_request_for_the_route_gets_400(body: bytes) -> None:
    async with lending(identity("lender")) as lender, httpx.AsyncClient() as client:
        response = await client.post(f"http://127.0.0.1:{lender.port}{PATH}", content=body)
    assert response.status_code == 400 and "--siblings" in response.text


@pytest.mark.io
async def test_a_lender_that_shuts_down_sends_its_last_message_and_takes_no_new_link() -> None:
    async with lending(identity("lender")) as lender, borrowing(identity("borrower"), lender.port) as end:
        await end.next()
        await end.next()
        lender.clients[0].link.send(Offer())
        lender.links.close()
        assert await end.next() == Offer() and isinstance(await end.next(), Disconnect)
        async with borrowing(identity("late"), lender.port) as late:
            assert "503" in (await late.next()).reason


def connected_pair() -> tuple[Connection, Connection]:
    one, other = Connection(3.0), Connection(3.0)
    one.chunks, other.chunks = other.outgoing(), one.outgoing()
    one.is_established = other.is_established = True
    return one, other


async def receive(connection: Connection) -> Cancel:
    async with connection.running():
        return await connection.receive(msgspec.msgpack.Decoder(Cancel))


async def test_heartbeats_keep_an_idle_link_and_silence_ends_it() -> None:
    one, other = connected_pair()
    receiving = [asyncio.create_task(receive(each)) for each in (one, other)]
    await asyncio.sleep(60)
    assert not any(task.done() for task in receiving)
    other._timer.cancel()  # its process hangs
    with pytest.raises(LinkError, match="silent for 3 s"):
        await asyncio.wait_for(receiving[0], 5)
    await asyncio.gather(*receiving, return_exceptions=True)


async def test_a_frame_that_is_dropped_ends_the_link() -> None:
    one, other = connected_pair()
    other.sent.next_mac(b"dropped")
    other.send(Cancel("a"))
    with pytest.raises(LinkError, match="another key"):
        await receive(one)


async def test_a_link_refuses_a_huge_message_and_ends_if_the_other_side_does_not_read(monkeypatch) -> None:
    for name, size in {"CONGESTED_BYTES": 1000, "MAX_MESSAGE_BYTES": 2000, "MAX_UNSENT_BYTES": 4000}.items():
        monkeypatch.setattr(connection_module, name, size)
    one, _ = connected_pair()
    with pytest.raises(CannotSendError):
        one.send(Request(1, "a", "", bytes(2000)))
    one.send(Request(1, "a", "", bytes(1500)))
    assert one.is_congested and not one.is_closed
    one.send(Request(1, "b", "", bytes(1500)))
    one.send(Request(1, "c", "", bytes(1500)))
    with pytest.raises(LinkError, match="does not read"):
        await receive(one)


@contextlib.asynccontextmanager
async def surveying(monkeypatch, names: list[str]):
    """A server that follows the names, and opens no lasting link."""
    monkeypatch.setattr(dialler, "LOOKUP_INTERVAL_S", 0.01)
    neighbours = Neighbours()
    neighbours.location = Location()
    follower = dialler.Dialler(names, identity("borrower"), "127.0.0.1", 1, has_tls=False, lease_s=30)
    follower.source = SimpleNamespace(neighbours=neighbours, linked=list)
    follower.start()
    try:
        yield neighbours
    finally:
        await follower.close()


@pytest.mark.io
async def test_a_server_learns_where_its_siblings_are_and_keeps_no_link_for_that(monkeypatch) -> None:
    there = Location("node-b", "0123", "zone-a")
    async with (
        lending(dataclasses.replace(identity("lender"), location=there)) as sibling,
        lending(identity("other", attention_backend="x")) as other,
        lending(identity("borrower")) as itself,
        surveying(monkeypatch, [f"127.0.0.1:{each.port}" for each in (sibling, other, itself)]) as neighbours,
    ):
        assert await sibling.messages.get() == "detached"
        await eventually(lambda: not neighbours.unlocated(0.0))
        assert neighbours.locations == {f"127.0.0.1:{sibling.port}": there}
        assert [*neighbours.rejections] == [f"127.0.0.1:{other.port}"]


@pytest.mark.io
async def test_a_link_passes_a_mesh_that_routes_by_the_name_of_the_service(monkeypatch) -> None:
    getaddrinfo = socket.getaddrinfo

    def look_up(name: str, *more, **options):
        return getaddrinfo("127.0.0.1" if name == "pods.test" else name, *more, **options)

    async def sidecar(scope, receive, send) -> None:
        is_known = dict(scope["headers"])[b"host"] == f"pods.test:{port}".encode()
        await (links.serve if is_known else JSONResponse({}, 503))(scope, receive, send)

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    links = Links(RecordingLender(), identity("lender"), 30, Neighbours(), print)
    async with serving(sidecar) as port, surveying(monkeypatch, [f"pods.test:{port}"]) as neighbours:
        await eventually(lambda: neighbours.locations or neighbours.rejections)
        assert [*neighbours.locations] == [f"127.0.0.1:{port}"]


@pytest.mark.io
@pytest.mark.parametrize("has_sibling", [False, True])
async def test_a_name_whose_servers_never_answer_is_warned_of_once(monkeypatch, caplog, has_sibling: bool) -> None:
    async with serving(JSONResponse({}, 503)) as port, lending(identity("lender")) as lender:
        ports = [port, lender.port] if has_sibling else [port]
        async with surveying(monkeypatch, [f"127.0.0.1:{each}" for each in ports]) as neighbours:
            await eventually(lambda: neighbours.rejections and bool(neighbours.locations) == has_sibling)
            monkeypatch.setattr(dialler, "UNLINKED_WARNING_AFTER_S", 0.0)
            for _ in range(3):  # each lookup lists the addresses again
                neighbours.listed = frozenset()
                await eventually(lambda: neighbours.listed)
    warnings = [each for each in caplog.messages if "no link has ever formed" in each]
    assert [f"127.0.0.1:{port}: it answers 503" in each for each in warnings] == ([] if has_sibling else [True])
