"""``python -m sglang_kevlar.launch_server``: SGLang's launch_server, with failover between worker groups.

A program that starts a server calls `launch_server` in place of SGLang's function of that name.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from sglang_kevlar.config import secret_flags
from sglang_kevlar.runtime import engine_required

if TYPE_CHECKING:
    from sglang.srt.server_args import ServerArgs


def launch_server(
    server_args: ServerArgs, *, launch_callback: Callable[[], None] | None = None, **settings: Any
) -> None:
    """Serve until a signal ends the server, like ``sglang.srt.entrypoints.http_server.launch_server``.

    ``settings`` are flags of SGLang-Kevlar, such as ``worker_groups=2``. ``launch_callback`` is called when the server
    is healthy. Raises ValueError for settings that cannot work, and `runtime.launcher.embedded.ServerFailed`.
    """
    engine_required.raise_without_engine()
    from sglang_kevlar.runtime.launcher import embedded
    from sglang_kevlar.upstream.server_args_flags import flags_of

    flags = [*_own_flags(settings), *flags_of(server_args)]
    embedded.serve(flags, f"{server_args.url()}/health", launch_callback)


def _own_flags(settings: dict[str, Any]) -> list[str]:
    import msgspec

    from sglang_kevlar.config import cli
    from sglang_kevlar.config.plan import KevlarArgs

    unknown = sorted(settings.keys() - set(KevlarArgs.__struct_fields__))
    if unknown:
        raise TypeError(f"launch_server() got an unexpected keyword argument {unknown[0]!r}")
    try:
        problem = cli.bad_value(msgspec.structs.asdict(msgspec.convert(settings, KevlarArgs)))
    except msgspec.ValidationError as error:
        problem = str(error)
    if problem:
        raise ValueError(problem)
    return cli.to_flags(settings)


def run(argv: Sequence[str]) -> int:
    """Serve with these flags until shutdown. Returns the exit status."""
    from sglang_kevlar.runtime.launcher import signals

    signals.exit_on_signal()  # this comes before the other imports, which take a while
    if "--version" not in argv:
        engine_required.exit_without_engine()
    from sglang_kevlar.config import cli, command_help, given_flags
    from sglang_kevlar.features import launcher

    is_dry_run, argv = cli.take_dry_run(argv)
    others = given_flags.given(argv) & {"--listen", "--worker-urls", "--stock"}
    if given_flags.value(argv, "--worker-groups") == "0" and not others and not command_help.is_requested(argv):
        why = "nothing would serve (sglang_kevlar.launch_router waits for workers to register)"
        cli.refuse(f"argument --worker-groups: 0 needs --listen or --worker-urls: {why}")
    if is_dry_run:
        from sglang_kevlar.features import dry_run

        return dry_run.of_server(argv)
    return launcher.run(argv)


if __name__ == "__main__":
    sys.exit(run(secret_flags.restored(sys.argv[1:])))
