"""Reads a scenario from a YAML file. Any mistake becomes an error that names the place in the file."""

from __future__ import annotations

import re
from importlib.resources import files
from pathlib import Path
from typing import Annotated, Any, Literal, TypeAlias, get_args, get_type_hints

import msgspec
import yaml
from msgspec import Meta

from sglang_kevlar.chaos.protocol import Harm
from sglang_kevlar.config.files import text_of

Count: TypeAlias = Annotated[int, Meta(ge=0)]
Positive: TypeAlias = Annotated[int, Meta(ge=1)]
Seconds: TypeAlias = Annotated[float, Meta(gt=0, le=1e6)]
Share: TypeAlias = Annotated[float, Meta(ge=0, le=1)]
Range: TypeAlias = tuple[Positive, Positive]
Process: TypeAlias = Literal["rank", "detokenizer", "supervisor", "frontend"]
Which: TypeAlias = Literal["busiest", "idle", "random", "all"]


class ScenarioError(Exception):
    """This file is no scenario. The message names the file and the place of the mistake."""


class _Strict(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    pass


class Load(_Strict, frozen=True, kw_only=True):
    """The clients. Each share is one of all requests."""

    #: so many clients each send a request when their last one has ended
    clients: Count = 0
    #: Or: so many requests a second, at random times.
    #: When ``in_flight`` requests are running, further ones are not sent.
    rate: Annotated[float, Meta(ge=0, le=1e4)] = 0.0
    in_flight: Positive = 64
    #: how many prompts there are; fewer where their answers without faults would take too much of the time
    prompts: Annotated[int, Meta(ge=1, le=10_000)] = 24
    #: one of these lengths is chosen for each prompt, in tokens
    prompt_tokens: Annotated[tuple[Positive, ...], Meta(min_length=1)] = (20, 200, 600)
    #: share of the prompts that begin with half of another prompt
    shared_prefix: Share = 0.5
    #: smallest and largest token id in the prompts
    vocabulary: Range = (64, 2000)
    #: a file with one prompt in each line, in place of random ones; its path is relative to the scenario
    texts: str | None = None
    #: least and most tokens of an answer
    output_tokens: Range = (1, 150)
    temperature: Annotated[float, Meta(ge=0, le=10)] = 0.0
    stream: Share = 1.0
    #: share of the streaming requests whose client leaves before the end
    leave: Share = 0.0
    cache_salt: Share = 0.0
    #: share of the requests that ask not to be shadowed
    no_shadow: Share = 0.0
    #: seconds after which a request has hung from which nothing new came
    hung_after: Seconds = 120.0


class _Fault(_Strict, frozen=True, kw_only=True, tag_field="do"):
    """A fault. It happens once, ``at`` so many seconds, or again and again, ``every`` so many seconds.

    ``jitter``: the time between two faults varies by this share.
    """

    at: Annotated[float, Meta(ge=0, le=1e6)] | None = None
    every: Seconds | None = None
    jitter: Share = 0.0
    #: whether the fault waits until all groups are ready; by default this is so with ``every``
    wait_ready: bool | None = None
    #: with ``wait_ready``: for how many seconds all groups serve before the fault; ``jitter`` varies this, too
    ready_for: Annotated[float, Meta(ge=0, le=1e6)] = 0.0
    #: whether the fault may take the last group that serves
    allow_total_loss: bool = False

    @property
    def waits(self) -> bool:
        return self.every is not None if self.wait_ready is None else self.wait_ready


class _AtGroup(_Fault, frozen=True, kw_only=True, tag_field="do"):
    group: Which | Count = "busiest"
    rank: Count | Literal["random"] = 0


class _AtProcess(_AtGroup, frozen=True, kw_only=True, tag_field="do"):
    #: the kind of process; from a list, one is chosen at random
    process: Process | Annotated[list[Process], Meta(min_length=1)] = "rank"

    @property
    def processes(self) -> list[Process]:
        return self.process if isinstance(self.process, list) else [self.process]


class Kill(_AtProcess, frozen=True, kw_only=True, tag_field="do", tag="kill"):
    """Kill the process with SIGKILL."""


class Stop(_AtProcess, frozen=True, kw_only=True, tag_field="do", tag="stop"):
    """Stop the process with SIGSTOP, and let it go on after ``seconds`` if it still exists."""

    seconds: Seconds


class Slow(_AtProcess, frozen=True, kw_only=True, tag_field="do", tag="slow"):
    """Slow the process down: stop it again and again, each time for less than the server's ``--stop-grace``."""

    seconds: Seconds
    #: share of the time in which the process is stopped
    share: Annotated[float, Meta(gt=0, lt=1)] = 0.5


class Starve(_AtProcess, frozen=True, kw_only=True, tag_field="do", tag="starve"):
    """Run busy loops on the CPUs that the process may use."""

    seconds: Seconds
    loops: Annotated[int, Meta(ge=1, le=1024)]


class Memory(_Fault, frozen=True, kw_only=True, tag_field="do", tag="memory"):
    """Take memory until the host has only ``leave`` GiB left, even if a container may use less than that."""

    seconds: Seconds
    leave: Annotated[float, Meta(ge=0.25)]


class Error(_AtGroup, frozen=True, kw_only=True, tag_field="do", tag="error"):
    """The loop of the scheduler raises an exception."""


class Hang(_AtGroup, frozen=True, kw_only=True, tag_field="do", tag="hang"):
    """The loop of the scheduler sleeps; other threads of the process go on."""

    seconds: Seconds


class Frames(_AtGroup, frozen=True, kw_only=True, tag_field="do", tag="frames"):
    """The rank damages the next ``count`` frames of KV that it sends. We follow that for ``seconds``."""

    count: Annotated[int, Meta(ge=1, le=1000)] = 1
    harm: Harm = "any"
    seconds: Seconds = 30.0


class Corrupt(_AtGroup, frozen=True, kw_only=True, tag_field="do", tag="corrupt"):
    """The rank writes NaN over all KV that it holds."""


Fault: TypeAlias = Kill | Stop | Slow | Starve | Memory | Error | Hang | Frames | Corrupt
#: faults after which we expect a group to be lost
DISRUPTIVE = (Kill, Stop, Error, Hang)
#: faults that need a server with --allow-chaos
ORDERS = (Error, Hang, Frames, Corrupt)


class Checks(_Strict, frozen=True, kw_only=True):
    """What the scenario demands. Only what is given is checked."""

    #: "exact": each token is that of the answer without faults. "whole": all answers are complete. "any": no demand.
    answers: Literal["exact", "whole", "any"] = "exact"
    #: If two log-probabilities are closer than this, rounding decides between the tokens, and either is right.
    tie: Annotated[float, Meta(ge=0)] = 1e-4
    #: how many requests may end with an error of the server
    refused: Count | None = None
    #: longest wait between two tokens of an answer, in milliseconds
    stall_ms: Annotated[float, Meta(gt=0)] | None = None
    #: seconds after the last fault within which all groups have to be ready
    ready_within: Seconds | None = None
    #: whether the answer to each moved request must say in its meta_info that it was moved
    redirects_marked: bool = False
    #: how much the memory of the frontend, the launcher and each supervisor may grow once it is warm, in MB
    growth_mb: Annotated[float, Meta(gt=0)] | None = None
    #: by how many open files each of them may grow
    growth_files: Count | None = None
    #: how many files of ended epochs may be left in /dev/shm
    stale_shm: Count | None = None
    failovers_at_least: Count | None = None
    failovers_at_most: Count | None = None


class Scenario(_Strict, frozen=True, kw_only=True):
    description: str = ""
    #: length in seconds; with ``--minutes`` or ``--kills`` the scenario is repeated
    duration: Seconds
    load: Load
    faults: list[Fault] = []
    checks: Checks = msgspec.field(default_factory=Checks)


class _Loader(yaml.SafeLoader):
    """YAML 1.1 reads 1e-4 as a text. This reads it as a number, as people mean it."""


_Loader.add_implicit_resolver("tag:yaml.org,2002:float", re.compile(r"[-+]?\d+e[-+]?\d+", re.I), list("-+0123456789"))


def shipped() -> dict[str, str]:
    """The scenarios that come with the package: names and descriptions."""
    directory = files("sglang_kevlar.chaos") / "scenarios"
    names = sorted(file.name.removesuffix(".yaml") for file in directory.iterdir() if file.name.endswith(".yaml"))
    return {name: load(name).description for name in names}


def load(name: str) -> Scenario:
    """Read a scenario from a file, or one of `shipped`. Raises ScenarioError."""
    path = Path(name)
    if "/" not in name and path.suffix == "" and not path.exists():
        path = Path(str(files("sglang_kevlar.chaos") / "scenarios" / f"{name}.yaml"))
        if not path.exists():
            raise ScenarioError(f"{name}: there is no such file, and no scenario of that name (--list)")
    try:
        text = text_of(path.read_bytes())
    except (OSError, ValueError) as error:
        raise ScenarioError(f"{name}: cannot be read: {error}") from None
    return parse(text, str(path))


def parse(text: str, file: str) -> Scenario:
    """Raises ScenarioError."""
    try:
        content = yaml.load(text, _Loader)
    except yaml.YAMLError as error:
        raise ScenarioError(f"{file}: not YAML: {' '.join(str(error).split())}") from None
    if content is None:
        raise ScenarioError(f"{file}: the file is empty")
    try:
        scenario = msgspec.convert(content, Scenario, strict=False)  # which takes "300" for a number
    except msgspec.ValidationError as error:
        what, _, place = str(error).partition(" - at `")
        place = place.removesuffix("`").removeprefix("$").removeprefix(".")
        valid = _valid_values(place) if what.startswith("Invalid") else []
        hint = f"; valid values are {', '.join(valid)}" if valid else ""
        raise ScenarioError(f"{file}: {place or 'the whole file'}: {what}{hint}") from None
    if problem := _problem(scenario):
        raise ScenarioError(f"{file}: {problem}")
    if scenario.load.texts is not None:
        texts = str(Path(file).parent / scenario.load.texts)
        scenario = msgspec.structs.replace(scenario, load=msgspec.structs.replace(scenario.load, texts=texts))
    return scenario


def _valid_values(place: str) -> list[str]:
    """The words that the key at the end of ``place`` takes, as in ``faults[0].do``."""
    key = place.rpartition(".")[2].partition("[")[0]
    if key == "do":
        return [str(fault.__struct_config__.tag) for fault in get_args(Fault)]
    answers = get_type_hints(Checks)["answers"]
    return list(get_args({"process": Process, "group": Which, "harm": Harm, "answers": answers}.get(key)))


def _problem(scenario: Scenario) -> str | None:
    load, checks = scenario.load, scenario.checks
    if (load.clients > 0) == (load.rate > 0):
        return "load: one of clients and rate is needed"
    for key in ("output_tokens", "vocabulary"):
        least, most = getattr(load, key)
        if least > most:
            return f"load.{key}: the first is larger than the second"
    if load.temperature and checks.answers == "exact":
        return "checks.answers: sampled answers cannot be compared (load.temperature); demand that they are whole"
    low, high = checks.failovers_at_least, checks.failovers_at_most
    if low is not None and high is not None and low > high:
        return "checks.failovers_at_least: more than failovers_at_most"
    for number, fault in enumerate(scenario.faults):
        if problem := _problem_of(fault, scenario.duration):
            return f"faults[{number}].{problem}"
    return None


def _problem_of(fault: Any, duration: float) -> str | None:
    if (fault.at is None) == (fault.every is None):
        return "at: one of at and every is needed"
    if fault.at is not None and fault.at >= duration:
        return f"at: not within the duration of {duration:g} s"
    if fault.jitter and fault.every is None:
        return "jitter: only for every"
    if fault.ready_for and not fault.waits:
        return "ready_for: only with wait_ready"
    at_all = isinstance(fault, DISRUPTIVE) and fault.group == "all"
    if at_all and not fault.allow_total_loss:
        return "group: all of them at once needs allow_total_loss: true"
    return None
