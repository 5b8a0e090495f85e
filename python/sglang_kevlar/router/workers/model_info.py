"""Follows which model answers at an external worker's URL. A proxy may be pointed at another server at any time.

Each poll fetches ``/model_info``. A weight update changes it too, so a change only causes another probe:
``/server_info`` has the flags with which the server was started, and those decide whether it is another model.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from typing import Any

import msgspec

from sglang_kevlar.core import clock
from sglang_kevlar.core.failure_detection import Loss
from sglang_kevlar.core.weights_identity import PodFiles
from sglang_kevlar.pod_protocol.weights_report import WEIGHTS_ID_FIELD
from sglang_kevlar.router.workers.http import WorkerHttp
from sglang_kevlar.router.workers.probe import (
    PROBE_TIMEOUT_S,
    NotReadyError,
    ServerInfo,
    ShuttingDownError,
    UnusableWorkerError,
    served_name,
    server_info,
)
from sglang_kevlar.router.workers.server_info import ServerFacts, facts_of

#: Names of the same route, newest first.
MODEL_INFO_PATHS = ("/model_info", "/get_model_info")
#: Interval between two requests for ``/model_info`` on a new connection. Behind a proxy of layer 4, the polls stay with
#: the server to which their connection first led.
NEW_CONNECTION_INTERVAL_S = 5.0
#: On so many connections the router looks for other servers behind one name, and not more often than this.
SAMPLES = 16
SAMPLE_INTERVAL_S = 30.0
#: So many of the responses to the last polls are remembered. One that comes back suggests several servers.
MAX_EARLIER_POLLS = 8
#: A probe's requests follow each other at once, so a proxy's rate limit may refuse the last one in each probe. It is
#: sent so many times, at this interval.
THROTTLED_TRIES = 5
THROTTLED_INTERVAL_S = 1.0


class ModelInfo(msgspec.Struct, frozen=True):
    """The fields of ``/model_info`` that tell models and weights apart. Older releases lack some."""

    #: A weight update may change these four.
    model_path: str
    served_model_name: Any = None
    weight_version: Any = None
    weights_id: str = msgspec.field(default="", name=WEIGHTS_ID_FIELD)
    #: Only another server has other values for these.
    tokenizer_path: Any = None
    is_generation: Any = None
    architectures: Any = None

    @classmethod
    def of(cls, status: int, content: Any) -> ModelInfo | None:
        """None unless the response is SGLang's."""
        with suppress(msgspec.ValidationError):
            return msgspec.convert(content, cls) if status == 200 else None
        return None

    def label(self, info: ServerInfo) -> str:
        """The weight version; empty if there is none. ``info`` has that with which the worker started."""
        versions = self.weight_version, info.get("weight_version")
        return next((version for version in versions if isinstance(version, str)), "")

    def files(self, info: ServerInfo) -> PodFiles | None:
        """None unless the worker names the files of its weights. ``info`` has the flags with which it started."""
        return PodFiles(self.weights_id, str(info.get("json_model_override_args"))) if self.weights_id else None

    def has_architecture_of(self, other: ModelInfo) -> bool:
        """Also true if one of the two does not say."""
        is_known = self.architectures is not None and other.architectures is not None
        return not is_known or (self.architectures, self.is_generation) == (other.architectures, other.is_generation)

    def may_be_update_of(self, before: ModelInfo) -> bool:
        return self.tokenizer_path == before.tokenizer_path and self.has_architecture_of(before)


def may_be_blocked(status: int, content: Any) -> bool:
    """Whether a proxy that forwards only some routes may answer ``/model_info`` so: with a refusal, or another page."""
    return status < 500 and status != 429 and ModelInfo.of(status, content) is None


async def model_info(http: WorkerHttp, info: ServerInfo) -> ModelInfo:
    """``info``: the worker's, which stands in if a proxy does not forward the route. Raises NotReadyError, OSError."""
    for _ in range(THROTTLED_TRIES):
        status, content = await http.ask(*MODEL_INFO_PATHS, seconds=PROBE_TIMEOUT_S)
        if status != 429:
            break
        await asyncio.sleep(THROTTLED_INTERVAL_S)
    model = ModelInfo.of(200, info) if may_be_blocked(status, content) else ModelInfo.of(status, content)
    if model is None:
        raise NotReadyError(f"answers GET {MODEL_INFO_PATHS[0]} with status {status}, and not as SGLang does")
    return model


def process_of(info: ServerInfo) -> str:
    """Differs between two servers, and between two starts of one. Empty if the server reports nothing that does."""
    marks = [info.get("startup_time"), info.get("random_seed")]
    return repr(marks) if any(marks) else ""


async def _sample_servers(http: WorkerHttp) -> list[ServerInfo]:
    """One name may lead to several servers in turn. Raises NotReadyError, UnusableWorkerError."""
    infos = []
    for _ in range(SAMPLES):
        with closing(http.fresh()) as fresh:
            infos.append(await server_info(fresh))
    return infos


async def check_one_model(http: WorkerHttp, facts: ServerFacts) -> None:
    """Raises UnusableWorkerError if a name leads to another model beside that of ``facts``, and NotReadyError."""
    for other in map(facts_of, await _sample_servers(http)):
        if other.difference(facts):
            models = " and ".join(sorted((facts.model_path, other.model_path)))
            raise UnusableWorkerError(f"has a URL that leads to servers of different models or settings: {models}")


class ModelWatch:
    def __init__(
        self,
        http: WorkerHttp,
        facts: ServerFacts,
        model: ModelInfo,
        model_id: str | None,
        on_same_model: Callable[[ModelInfo, ServerInfo], None],
        on_several_servers: Callable[[], None],
    ) -> None:
        """``facts``, ``model``: as the epoch began. ``model_id``: --model-id. ``on_same_model``: gets the result of
        each probe that has found other weights, or another server of the same model. ``on_several_servers``: called
        when such servers answer in turn."""
        self._http = http
        self._facts = facts
        self._model_id = model_id
        self._on_same_model = on_same_model
        self._on_several_servers = on_several_servers
        #: without repetitions, the last one last
        self._polled = deque([model], maxlen=MAX_EARLIER_POLLS)
        self._may_be_several = False
        self._sampled_at = -math.inf
        #: as of the last probe
        self._model = model
        #: the path, the version and the id in the last response to any request for ``/model_info``
        self._weights = model.model_path, model.weight_version, model.weights_id
        #: set from a poll that differs from `_model` until a probe has explained that
        self._is_probe_due = False
        #: Whether that probe waits, because the worker is shutting down or warming up.
        self._is_probe_deferred = False
        self._polled_change = asyncio.Event()
        #: Why the worker should get no new requests; empty if it should.
        self.suspicion = ""

    def shows_other_weights(self, polled: ModelInfo) -> bool:
        """Whether the worker has been updated or restarted since the last call."""
        before, self._weights = self._weights, (polled.model_path, polled.weight_version, polled.weights_id)
        return self._weights != before

    def on_poll(self, polled: ModelInfo) -> None:
        if polled != self._polled[-1]:
            self._may_be_several |= polled in self._polled
            self._polled.append(polled)
        has_changed = polled != self._model
        is_unexplained = has_changed and self._is_probe_due and not polled.may_be_update_of(self._model)
        if is_unexplained:
            self.suspicion = f"another server answers at {self._http.url}"
        elif self._is_probe_deferred:  # after a restart behind a proxy, its weights may be outdated
            self.suspicion = f"{self._http.url} is shutting down or warming up"
        else:
            self.suspicion = ""
        self._is_probe_due = has_changed
        if has_changed:
            self._polled_change.set()

    async def wait_for_other_model(self) -> Loss:
        while True:
            with suppress(TimeoutError):
                async with asyncio.timeout(NEW_CONNECTION_INTERVAL_S):
                    await self._polled_change.wait()
            self._polled_change.clear()
            try:
                with closing(self._http.fresh()) as fresh:
                    why = await self._probe(fresh) or await self._sample()
            except (OSError, NotReadyError, UnusableWorkerError) as error:
                why, self._is_probe_deferred = "", isinstance(error, ShuttingDownError)
            else:
                self._is_probe_deferred = False
            if why:
                return Loss("network", f"{self._http.url} now leads to another model: {why}", clock.monotonic())

    async def _probe(self, fresh: WorkerHttp) -> str:
        """Why the server behind a new connection is another model; empty if it is not."""
        model = ModelInfo.of(*await fresh.ask(*MODEL_INFO_PATHS, seconds=PROBE_TIMEOUT_S))
        if model is None:
            return ""
        if model != self._model:
            info = await server_info(fresh, checks_shutdown=model.may_be_update_of(self._model))
            if why := self._difference(info):
                return why
            if not model.has_architecture_of(self._model):
                return f"its architecture is {model.architectures} and not {self._model.architectures}"
            self._model = model
            self._on_same_model(model, info)
        elif self._is_probe_due:
            self._http.close_idle()  # the poll's connection leads to another server than new ones do
        self._is_probe_due = False
        return ""

    async def _sample(self) -> str:
        """`_probe` for a name whose servers may take turns, so that a single probe could always miss one."""
        if not self._may_be_several or clock.monotonic() - self._sampled_at < SAMPLE_INTERVAL_S:
            return ""
        self._may_be_several, self._sampled_at = False, clock.monotonic()
        infos = await _sample_servers(self._http)
        why = next(filter(None, map(self._difference, infos)), "")
        if not why and len({(info["model_path"], process_of(info)) for info in infos}) > 1:
            self._on_several_servers()
        return why

    def _difference(self, info: ServerInfo) -> str:
        if self._model_id not in (None, served_name(info)):
            return f"it serves {served_name(info)}, but --model-id is {self._model_id}"
        try:
            return facts_of(info).difference(self._facts)
        except UnusableWorkerError as why:
            return f"it {why}"
