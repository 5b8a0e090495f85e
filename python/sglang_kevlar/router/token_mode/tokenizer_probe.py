"""Checks that the frontend and an external worker tokenize requests identically.

Each has a tokenizer and a chat template, possibly from different sources and in different versions. If their tokens
differed, the frontend would silently send other prompts than the worker would build.
"""

from __future__ import annotations

import asyncio
import warnings
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import closing
from importlib.metadata import version
from typing import Any

import msgspec
from starlette.responses import Response

from sglang_kevlar.config.plan import Unparsed
from sglang_kevlar.router.workers.http import WorkerHttp, parsed
from sglang_kevlar.router.workers.server_info import Fields, fields_of
from sglang_kevlar.router.workers.table import WorkerAddress

PATH = "/v1/tokenize"
#: total timeout for all probes of one worker
PROBE_TIMEOUT_S = 10.0
TEXT = {"prompt": "Zoë's 12345 tokens:\n\tdef f(x): return x**2  # 你好 🙂"}
CHAT = {"messages": [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Hello, how are you?"}]}

#: returns the tokens for the body of a request to `PATH`, or None if the request fails
Tokenize = Callable[[Mapping[str, Any]], Awaitable[Sequence[int] | None]]


async def compare(unread: Unparsed, ours: Tokenize, theirs: Tokenize) -> Unparsed:
    """``unread``, plus the request types that turn out to be tokenized differently."""

    async def differs(body: Mapping[str, Any]) -> bool:
        expected = await theirs(body)
        return expected is not None and await ours(body) != expected

    if unread.all:
        return unread
    if await differs(TEXT):
        return msgspec.structs.replace(
            unread,
            all="the router's tokenizer differs from the workers'; pass a copy with --tokenizer-path FOLDER",
        )
    if not unread.chat and await differs(CHAT):
        return msgspec.structs.replace(
            unread,
            chat="the router's chat template differs from the workers'; pass a copy with --chat-template FILE",
        )
    return unread


def of_application(app: Any) -> Tokenize:
    """Tokenize with SGLang's endpoint in this process."""
    from sglang.srt.entrypoints.openai.protocol import TokenizeRequest, TokenizeResponse

    async def tokenize(body: Mapping[str, Any]) -> Sequence[int] | None:
        response = await app.state.openai_serving_tokenize.handle_request(TokenizeRequest(**body), None)
        if isinstance(response, Response):  # as `server.endpoint_threads` makes it
            response = parsed(bytes(response.body))
            return response.get("tokens") if isinstance(response, dict) else None
        return response.tokens if isinstance(response, TokenizeResponse) else None

    return tokenize


def _fields_here(app: Any) -> Fields:
    with warnings.catch_warnings(action="ignore"):  # SGLang's application has several endpoints with one name
        return fields_of(app.openapi())


def only_theirs(ours: Fields, theirs: Fields) -> Fields:
    """The fields that only the worker knows, for the endpoints that both have."""
    new = {path: theirs.get(path, frozenset()) - fields for path, fields in ours.items()}
    return {path: fields for path, fields in new.items() if fields}


async def with_server(unread: Unparsed, app: Any, server: WorkerAddress) -> tuple[Unparsed, Fields]:
    """Compare SGLang's application in this process with the worker ``server``.

    Returns the request types that the application cannot parse, and the fields that only the worker knows. Raises
    OSError if the worker does not respond.
    """

    async def theirs(body: Mapping[str, Any]) -> Sequence[int] | None:
        status, response = await http.ask(PATH, body=body)
        tokens = response.get("tokens") if status == 200 and isinstance(response, dict) else None
        return tokens if isinstance(tokens, list) else None

    with closing(WorkerHttp(server.url, server.key)) as http:
        async with asyncio.timeout(PROBE_TIMEOUT_S):
            unread = await compare(unread, of_application(app), theirs)
            _, load = await http.ask("/v1/loads?include=core")
            if isinstance(load, dict) and load.get("version") == version("sglang"):
                return unread, {}
            _, schema = await http.ask("/openapi.json")
        known = fields_of(schema)
        return unread, only_theirs(_fields_here(app), known) if known else {}
