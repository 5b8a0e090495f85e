"""Start unmodified SGLang and then SGLang-Kevlar on this host's devices, send both the same load, and inject a kill and
a hang. SGLang-Kevlar also gets an exception. Takes about ten minutes, plus the time for up to 14 server starts and
restarts. Refuses GPUs that are in use.

MODEL and all other flags are those of `sglang-kevlar serve`. To test a router against running workers instead, see
`sglang-kevlar verify --worker-urls URL --help`.

Exit status: 0 passed, 1 failed or inconclusive, 2 cannot run here.
"""

from __future__ import annotations

import argparse
import contextlib
import dataclasses
import logging
import os
import platform
import random
import re
import signal
import sys
import time
import warnings
from collections.abc import Iterator, Sequence
from importlib.metadata import version
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import msgspec
import psutil

from sglang_kevlar import demo, serve_command
from sglang_kevlar.config import api_keys, cli, flag_errors, given_flags, removed_flags
from sglang_kevlar.runtime import engine_required
from sglang_kevlar.runtime.processes.linux import adopt_orphans
from sglang_kevlar.verify import hardware
from sglang_kevlar.verify.launch import is_port_free, raise_from_signal
from sglang_kevlar.verify.options import bounded
from sglang_kevlar.verify.server import duration
from sglang_kevlar.verify.server import flags as server_flags
from sglang_kevlar.verify.server.flags import Flags
from sglang_kevlar.verify.server.progress import Progress
from sglang_kevlar.verify.systems import Deployment
from sglang_kevlar.version import __version__

#: each option of the load: its minimum, its defaults on GPUs and on CPUs, and its meaning
_LOAD_OPTIONS = {
    "input_len": (2, 2048, 96, "Prompt tokens of each request."),
    "output_len": (16, 256, 48, "Output tokens of each request."),
    "concurrency": (1, 16, 2, "Batch size per replica in the failure-free speed test, which sets the request rate."),
}
_SIMULATIONS = {"SGLANG_CPU_PACE": "paced engines", "SGLANG_CPU_LOGIT_NOISE": "noise in the logits"}
#: below the kernel's ephemeral ports, and away from SGLang's default
_FIRST_PORTS = range(10_000, 16_000, 100)
#: how long the GPUs may stay in use after one of our servers has stopped
GPU_RELEASE_TIMEOUT_S = 60.0


def make_parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="sglang-kevlar verify",
        usage="%(prog)s MODEL [options] [server flags]",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
        allow_abbrev=False,
    )
    parser.add_argument("--out", type=Path, metavar="DIR", help="Output directory. Default: verify-TIME.")
    for name, (minimum, on_gpus, on_cpus, meaning) in _LOAD_OPTIONS.items():
        text = f"{meaning} Default: {on_gpus} on GPUs, {on_cpus} on CPUs."
        parser.add_argument(cli.option(name), type=bounded(int, minimum), metavar="N", help=text)
    text = "Length of the load test for each fault. Default: %(default)s."
    parser.add_argument("--duration", type=bounded(float, 1), default=80, metavar="SECONDS", help=text)
    text = "Do not test the optional faster recovery methods, such as --keep-kv on. Each needs a server start."
    parser.add_argument("--skip-recoveries", action="store_true", help=text)
    return parser


def main(argv: Sequence[str]) -> int:
    parser = make_parser()
    args, rest = parser.parse_known_args([word for word in argv if word != "--"])
    if not rest:
        parser.error("give a model, or --demo, or --worker-urls")
    engine_required.exit_without_engine()
    try:
        flags = _read_flags(rest)
        gpus = 0 if flags.get("--device") == ["cpu"] else hardware.visible_gpus()
        replicas, flags = server_flags.split_replicas(flags, gpus)
        out = args.out or Path(time.strftime("verify-%Y%m%d-%H%M%S"))
        deployment = _deployment(flags.pop("--model-path")[0], flags, replicas, out / "logs")
    except (ValueError, OSError) as error:
        parser.error(str(error))
    for name, (_, on_gpus, on_cpus, _) in _LOAD_OPTIONS.items():
        vars(args)[name] = vars(args)[name] or (on_gpus if gpus else on_cpus)
    for name in api_keys.VARIABLES:
        os.environ.pop(name, None)
    recoveries = [] if args.skip_recoveries else server_flags.faster_recoveries(flags, gpus > 0)
    # A server names a GPU that does not exist better than the probe would.
    gpu_ids = [gpu for gpu in deployment.gpu_ids(replicas) if gpu < gpus]
    try:
        with _ending_all_descendants():
            hardware.require_free(gpu_ids)
            return _verify(args, deployment, _setup(deployment, flags), recoveries, gpu_ids, out)
    except hardware.GpusUnavailableError as error:
        print(f"Cannot verify: {error}.", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        print(f"Interrupted. The servers have stopped, and their logs are in {deployment.log_dir}.", file=sys.stderr)
        return 128 + signal.SIGINT


def _verify(
    args: argparse.Namespace,
    deployment: Deployment,
    setup: dict[str, Any],
    recoveries: list[Flags],
    gpu_ids: list[int],
    out: Path,
) -> int:
    """Raises GpusUnavailableError if another process takes a GPU before there is a verdict."""
    # These need numpy, which comes with the engine.
    from sglang_kevlar.verify.server import checks, render
    from sglang_kevlar.verify.server.experiment import Experiment
    from sglang_kevlar.verify.server.results import Load, Report

    batch, progress = args.concurrency * deployment.replicas, Progress()
    load = Load(input_len=args.input_len, output_len=args.output_len, batch=batch, duration_s=args.duration)
    progress.say(f"replicas: {deployment.replicas}; logs: {deployment.log_dir}")
    schedule = duration.Schedule(args.duration, recoveries)
    progress.say(
        f"This takes about {duration.in_words(schedule.remaining_s(0))}, plus {schedule.starts} starts and restarts."
    )
    if not render.can_plot():
        progress.say("The report will have no plots. To get them: pip install matplotlib")
    experiment = Experiment(deployment, report := Report(setup=setup, load=load), progress)
    experiment.fill_caches()
    if not report.baseline.failed_at:
        hardware.require_free(gpu_ids, GPU_RELEASE_TIMEOUT_S)
        experiment.run_baseline(schedule)
    if not load.requests_per_s:
        print(f"Cannot verify: unmodified SGLang failed while {report.baseline.failed_at}.", file=sys.stderr)
        return 2

    def save() -> None:
        checks.judge(report)
        (out / "report.json").write_bytes(msgspec.json.encode(report))
        (out / "report.html").write_text(render.page(report), encoding="utf-8")

    hardware.require_free(gpu_ids, GPU_RELEASE_TIMEOUT_S)
    experiment.run_kevlar()
    save()
    try:
        for recovery in recoveries if report.verdict == "held" else ():
            hardware.require_free(gpu_ids, GPU_RELEASE_TIMEOUT_S)
            experiment.run_recovery(server_flags.words(recovery))
            save()
    except hardware.GpusUnavailableError as error:
        progress.say(f"The remaining recoveries are skipped: {error}.")
    print(f"\n{render.text(report)}\nReport: {out / 'report.html'}, and report.json beside it")
    return 0 if report.verdict == "held" else 1


def _read_flags(argv: list[str]) -> Flags:
    """Exits with a message if a server would refuse the flags."""
    argv = serve_command.flags_or_cookbook(argv)
    if "--demo" in argv:
        argv = [*demo.flags(), *(word for word in argv if word != "--demo")]
    argv = removed_flags.translated(given_flags.with_file(given_flags.with_canonical_names(argv)))
    flag_errors.exit_on_mistake(cli.split_args([word for word in argv if word != "--stock"])[1])
    return server_flags.parse(argv)


def _deployment(model: str, flags: Flags, replicas: int, log_dir: Path) -> Deployment:
    log_dir.mkdir(parents=True, exist_ok=True)
    words = server_flags.words(flags)
    # Twice, because the first start may download the model.
    deployment = Deployment(model, 0, log_dir, words, replicas, 2 * cli.split_args(words)[0].start_timeout)
    for port in random.sample(_FIRST_PORTS, len(_FIRST_PORTS)):
        if all(map(is_port_free, (deployment := dataclasses.replace(deployment, port=port)).ports())):
            return deployment
    raise OSError(f"there are no free ports between {_FIRST_PORTS.start} and {_FIRST_PORTS.stop}")


def _setup(deployment: Deployment, flags: Flags) -> dict[str, Any]:
    choices = {names[0]: value.get("choices") or () for names, value in given_flags.declared_values()}
    return {
        "date": time.strftime("%Y-%m-%d"),
        "model": _model_name(str(deployment.model)),
        "flags": server_flags.redacted(flags, choices),
        "replicas": deployment.replicas,
        "simulated": ", ".join(what for name, what in _SIMULATIONS.items() if os.environ.get(name)),
        **hardware.describe(),
        "sglang-kevlar": __version__,
        **{package: version(package) for package in ("sglang", "torch")},
        "python": platform.python_version(),
    }


def _model_name(model: str) -> str:
    """Without its path or organization. In the hub's cache, a model's folder is named after its revision."""
    if model in demo.BUILT_IN:
        return "the built-in demo model"
    cached = re.search(r"/models--(?:[^/]+--)?([^/]+)/snapshots/[^/]+/?$", model)
    return cached[1] if cached else Path(urlsplit(model).path).name


@contextlib.contextmanager
def _ending_all_descendants() -> Iterator[None]:
    """Also the orphans of killed servers. A second signal does not wait for a graceful shutdown."""

    def handle_signals(handler: Any) -> None:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            if number != signal.SIGHUP or signal.getsignal(number) != signal.SIG_IGN:  # as under nohup
                signal.signal(number, handler)

    def interrupt(*_: object) -> None:
        handle_signals(kill_all)
        # The exception may leave an event loop, a task or a session half built, whose finalizer would then complain.
        sys.unraisablehook = lambda _: None
        warnings.simplefilter("ignore")
        logging.getLogger("asyncio").disabled = True
        raise_from_signal(KeyboardInterrupt())

    def kill_all(*_: object) -> None:
        for process in psutil.Process().children(recursive=True):
            with contextlib.suppress(psutil.NoSuchProcess):
                process.kill()

    adopt_orphans()
    handle_signals(interrupt)
    try:
        yield
    finally:
        kill_all()
        psutil.wait_procs(psutil.Process().children(recursive=True), 10)
