"""``python -m sglang_kevlar.chaos SCENARIO``: run load, faults and checks against a running server.

Run it on the server's host, as the server's user. It stops and kills server processes, so use a staging server.
Exit status: 0 all checks passed, 1 a check failed or was inconclusive, 2 the scenario is invalid or cannot run here.
"""

from __future__ import annotations

import argparse
import asyncio
import secrets
import signal
import sys
import time
from pathlib import Path

from sglang_kevlar.chaos.report import Report
from sglang_kevlar.chaos.run import STOP_TIMEOUT_S, CannotRunError, Run
from sglang_kevlar.chaos.scenario import Kill, Scenario, ScenarioError, load, shipped
from sglang_kevlar.config import api_keys
from sglang_kevlar.config.flag_values import url
from sglang_kevlar.runtime import launch_secret


def _parse(argv: list[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m sglang_kevlar.chaos", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("scenario", nargs="?", metavar="SCENARIO", help="A YAML file, or a name from --list.")
    parser.add_argument("--url", type=url, default="http://127.0.0.1:30000", help="Server URL. Default: %(default)s.")
    parser.add_argument("--admin-url", type=url, metavar="URL", help="URL of the server's --admin-port, if it has one.")
    parser.add_argument(
        "--out", type=Path, metavar="DIR", help="Directory for the run's result files. Default: chaos-TIME."
    )
    parser.add_argument("--seed", type=int, metavar="N", help="Seed of all random choices. Default: random.")
    length = parser.add_mutually_exclusive_group()
    length.add_argument("--minutes", type=float, metavar="M", help="Repeat the faults for this many minutes.")
    length.add_argument(
        "--kills", type=int, metavar="N", help="Repeat the faults until this many processes were killed."
    )
    parser.add_argument("--api-key", metavar="KEY", help="The server's --api-key, or SGLANG_KEVLAR_API_KEY.")
    parser.add_argument("--validate", action="store_true", help="Validate the scenario without running it.")
    parser.add_argument("--list", action="store_true", help="List the built-in scenarios.")
    args = parser.parse_args(argv)
    if args.scenario is None and not args.list:
        parser.error("a scenario is required (--list shows the built-in ones)")
    if args.minutes is not None and not 0 < args.minutes < 1e6:
        parser.error("argument --minutes: must be positive")
    if args.kills is not None and args.kills < 1:
        parser.error("argument --kills: must be at least 1")
    return args


def _key(args: argparse.Namespace) -> str | None:
    """The key for both URLs. A launch's secret serves only if both lead to that launch, and no gateway is between."""
    if key := args.api_key or api_keys.from_environment("api_key"):
        return key
    secret = launch_secret.find(args.url)
    return secret if args.admin_url is None or launch_secret.find(args.admin_url) == secret else None


async def _run(args: argparse.Namespace, scenario: Scenario) -> str:
    seed = args.seed if args.seed is not None else secrets.randbelow(2**31)
    out = args.out or Path(time.strftime("chaos-%Y%m%d-%H%M%S"))
    with Report(out) as report:
        report.say(f"{args.scenario}: {scenario.description} (seed {seed})")
        run = Run(scenario, report, args.url, args.admin_url or args.url, seed, _key(args), args.minutes, args.kills)
        loop = asyncio.get_running_loop()

        def stop() -> None:
            run.stop()
            for number in (signal.SIGINT, signal.SIGTERM):
                # Make SIGTERM raise KeyboardInterrupt too: PID 1 of a container ignores its default action.
                loop.add_signal_handler(number, signal.default_int_handler, number, None)
            report.say(f"stopping; the verdict follows within {STOP_TIMEOUT_S:g} s. Interrupt again to exit without it")

        for number in (signal.SIGINT, signal.SIGTERM):
            loop.add_signal_handler(number, stop)
        return await run.execute()


def main(argv: list[str] | None = None) -> int:
    args = _parse(argv)
    try:
        if args.list:
            for name, description in shipped().items():
                print(f"{name:10} {description}")
            return 0
        scenario = load(args.scenario)
        if args.kills is not None and not any(isinstance(fault, Kill) for fault in scenario.faults):
            raise ScenarioError(f"{args.scenario}: faults: there is no kill fault, so --kills would never be reached")
        if args.validate:
            print(f"{args.scenario}: valid")
            return 0
        return 0 if asyncio.run(_run(args, scenario)) == "held" else 1
    except (ScenarioError, CannotRunError) as error:
        print(f"sglang_kevlar.chaos: {error}", file=sys.stderr)
        return 2
    except KeyboardInterrupt:
        return 1


if __name__ == "__main__":
    sys.exit(main())
