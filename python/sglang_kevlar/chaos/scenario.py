"""The schema of scenario files (YAML) and their parser. Every validation error names its location in the file."""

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
    """The scenario is invalid. The message names the file and the location of the error."""


class _Strict(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    pass


class Load(_Strict, frozen=True, kw_only=True):
    """The load generator's settings. A `Share` is a fraction of all requests."""

    #: closed loop: number of clients, each of which sends a new request when its last one has finished
    clients: Count = 0
    #: Open loop, instead of ``clients``: requests per second, with Poisson arrivals. Arrivals are skipped while
    #: ``in_flight`` requests are running.
    rate: Annotated[float, Meta(ge=0, le=1e4)] = 0.0
    in_flight: Positive = 64
    #: number of distinct prompts; fewer are used if their baselines would take too long
    prompts: Annotated[int, Meta(ge=1, le=10_000)] = 24
    #: one of these lengths is chosen for each prompt, in tokens
    prompt_tokens: Annotated[tuple[Positive, ...], Meta(min_length=1)] = (20, 200, 600)
    #: fraction of the prompts that begin with half of another prompt
    shared_prefix: Share = 0.5
    #: smallest and largest token id in the prompts
    vocabulary: Range = (64, 2000)
    #: a file with one prompt per line, instead of random prompts; the path is relative to the scenario file
    texts: str | None = None
    #: minimum and maximum output length, in tokens
    output_tokens: Range = (1, 150)
    temperature: Annotated[float, Meta(ge=0, le=10)] = 0.0
    stream: Share = 1.0
    #: fraction of the streaming requests whose client disconnects early
    leave: Share = 0.0
    cache_salt: Share = 0.0
    #: fraction of the requests that opt out of KV cache replication
    no_shadow: Share = 0.0
    #: seconds without new data after which a request counts as hung
    hung_after: Seconds = 120.0


class _Fault(_Strict, frozen=True, kw_only=True, tag_field="do"):
    """A fault that fires once, ``at`` seconds into the scenario, or repeatedly, ``every`` so many seconds.

    ``jitter``: the fraction by which the interval varies.
    """

    at: Annotated[float, Meta(ge=0, le=1e6)] | None = None
    every: Seconds | None = None
    jitter: Share = 0.0
    #: whether the fault waits until all groups are ready; defaults to true with ``every``
    wait_ready: bool | None = None
    #: with ``wait_ready``: seconds for which all groups must have been ready; ``jitter`` varies this too
    ready_for: Annotated[float, Meta(ge=0, le=1e6)] = 0.0
    #: whether the fault may take down the last serving group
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
    """Stop the process with SIGSTOP, and continue it after ``seconds`` if it still exists."""

    seconds: Seconds


class Slow(_AtProcess, frozen=True, kw_only=True, tag_field="do", tag="slow"):
    """Slow the process down by stopping it repeatedly, each time for less than the server's ``--stop-grace``."""

    seconds: Seconds
    #: fraction of the time for which the process is stopped
    share: Annotated[float, Meta(gt=0, lt=1)] = 0.5


class Starve(_AtProcess, frozen=True, kw_only=True, tag_field="do", tag="starve"):
    """Run busy loops on the CPUs that the process may use."""

    seconds: Seconds
    loops: Annotated[int, Meta(ge=1, le=1024)]


class Memory(_Fault, frozen=True, kw_only=True, tag_field="do", tag="memory"):
    """Allocate memory until the host has only ``leave`` GiB available. A container's memory limit is ignored."""

    seconds: Seconds
    leave: Annotated[float, Meta(ge=0.25)]


class Error(_AtGroup, frozen=True, kw_only=True, tag_field="do", tag="error"):
    """Raise an exception in the scheduler loop."""

    #: whether all ranks raise it in the same step, as with most bugs of SGLang; ``rank`` is then ignored
    all_ranks: bool = False


class Hang(_AtGroup, frozen=True, kw_only=True, tag_field="do", tag="hang"):
    """Hang the scheduler loop; the other threads of the process keep running."""

    seconds: Seconds


class Frames(_AtGroup, frozen=True, kw_only=True, tag_field="do", tag="frames"):
    """Corrupt the next ``count`` KV frames that the rank sends. Progress is polled for up to ``seconds``."""

    count: Annotated[int, Meta(ge=1, le=1000)] = 1
    harm: Harm = "any"
    seconds: Seconds = 30.0


class Corrupt(_AtGroup, frozen=True, kw_only=True, tag_field="do", tag="corrupt"):
    """Overwrite the rank's whole KV cache with NaN or noise, or a matrix of its weights with zeros."""

    damage: Literal["nan", "noise", "weights"] = "nan"


class Break(_AtGroup, frozen=True, kw_only=True, tag_field="do", tag="break"):
    """Kill the rank, and make every later rank and device test fail on its GPU. The GPU itself is not touched."""

    #: when the GPU is repaired; by default it stays broken until the server restarts
    seconds: Seconds | None = None


Fault: TypeAlias = Kill | Stop | Slow | Starve | Memory | Error | Hang | Frames | Corrupt | Break
#: faults that are expected to take down a group
DISRUPTIVE = (Kill, Stop, Error, Hang, Break)
#: faults that need a server with --allow-chaos
IN_RANK_FAULTS = (Error, Hang, Frames, Corrupt, Break)


class Checks(_Strict, frozen=True, kw_only=True):
    """The pass criteria of a scenario. Optional checks run only if they are set."""

    #: "exact": every token matches the failure-free baseline, provided that two failure-free runs agree.
    #: "whole": all responses are complete. "any": no check.
    answers: Literal["exact", "whole", "any"] = "exact"
    #: If two logprobs are closer than this, rounding decides between the tokens, and either is accepted.
    tie: Annotated[float, Meta(ge=0)] = 1e-4
    #: maximum number of requests that end with an error from the server
    refused: Count | None = None
    #: maximum inter-token latency, in milliseconds
    stall_ms: Annotated[float, Meta(gt=0)] | None = None
    #: seconds after the last fault within which all groups have to be ready
    ready_within: Seconds | None = None
    #: whether the response to each migrated request must report the migration in its meta_info
    redirects_marked: bool = False
    #: maximum memory growth of the frontend, the launcher and each supervisor after warm-up, in MiB
    growth_mb: Annotated[float, Meta(gt=0)] | None = None
    #: maximum growth in the number of open files of each of those processes
    growth_files: Count | None = None
    #: maximum number of files that past epochs leave in /dev/shm
    stale_shm: Count | None = None
    failovers_at_least: Count | None = None
    failovers_at_most: Count | None = None
    #: minimum number of silent corruptions that the server's audits find and repair during the run
    repairs_at_least: Count | None = None


class Scenario(_Strict, frozen=True, kw_only=True):
    description: str = ""
    #: length in seconds; with ``--minutes`` or ``--kills`` the scenario is repeated
    duration: Seconds
    load: Load
    faults: list[Fault] = []
    checks: Checks = msgspec.field(default_factory=Checks)


class _Loader(yaml.SafeLoader):
    """Reads 1e-4 as a number. YAML 1.1 would read it as a string."""


_Loader.add_implicit_resolver("tag:yaml.org,2002:float", re.compile(r"[-+]?\d+e[-+]?\d+", re.I), list("-+0123456789"))


def shipped() -> dict[str, str]:
    """Return the names and descriptions of the built-in scenarios."""
    directory = files("sglang_kevlar.chaos") / "scenarios"
    names = sorted(file.name.removesuffix(".yaml") for file in directory.iterdir() if file.name.endswith(".yaml"))
    return {name: load(name).description for name in names}


def load(name: str) -> Scenario:
    """Read a scenario from a file, or one of `shipped`. Raises ScenarioError."""
    path = Path(name)
    if "/" not in name and path.suffix == "" and not path.is_file():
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
        scenario = msgspec.convert(content, Scenario, strict=False)  # accepts "300" as a number
    except msgspec.ValidationError as error:
        what, _, location = str(error).partition(" - at `")
        location = location.removesuffix("`").removeprefix("$").removeprefix(".")
        valid = _valid_values(location) if what.startswith("Invalid") else []
        hint = f"; valid values are {', '.join(valid)}" if valid else ""
        raise ScenarioError(f"{file}: {location or 'the whole file'}: {what}{hint}") from None
    if problem := _problem(scenario):
        raise ScenarioError(f"{file}: {problem}")
    if scenario.load.texts is not None:
        texts = str(Path(file).parent / scenario.load.texts)
        scenario = msgspec.structs.replace(scenario, load=msgspec.structs.replace(scenario.load, texts=texts))
    return scenario


def _valid_values(location: str) -> list[str]:
    """Return the values that the last key of ``location``, such as ``faults[0].do``, accepts."""
    key = location.rpartition(".")[2].partition("[")[0]
    if key == "do":
        return [str(fault.__struct_config__.tag) for fault in get_args(Fault)]
    answers = get_type_hints(Checks)["answers"]
    return list(get_args({"process": Process, "group": Which, "harm": Harm, "answers": answers}.get(key)))


def _problem(scenario: Scenario) -> str | None:
    load, checks = scenario.load, scenario.checks
    if (load.clients > 0) == (load.rate > 0):
        return "load: exactly one of clients and rate is required"
    for key in ("output_tokens", "vocabulary"):
        minimum, maximum = getattr(load, key)
        if minimum > maximum:
            return f"load.{key}: the minimum is larger than the maximum"
    if load.temperature and checks.answers == "exact":
        return "checks.answers: sampled responses cannot be compared (load.temperature); set answers: whole"
    low, high = checks.failovers_at_least, checks.failovers_at_most
    if low is not None and high is not None and low > high:
        return "checks.failovers_at_least: more than failovers_at_most"
    for number, fault in enumerate(scenario.faults):
        if problem := _problem_of(fault, scenario.duration):
            return f"faults[{number}].{problem}"
    return None


def _problem_of(fault: Any, duration: float) -> str | None:
    if (fault.at is None) == (fault.every is None):
        return "at: exactly one of at and every is required"
    if fault.at is not None and fault.at >= duration:
        return f"at: not within the duration of {duration:g} s"
    if fault.jitter and fault.every is None:
        return "jitter: applies only to a fault with every"
    if fault.ready_for and not fault.waits:
        return "ready_for: applies only to a fault with wait_ready"
    at_all = isinstance(fault, DISRUPTIVE) and fault.group == "all"
    if at_all and not fault.allow_total_loss:
        return "group: all groups at once requires allow_total_loss: true"
    return None
