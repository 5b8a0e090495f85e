"""One rank of a worker group."""

from __future__ import annotations

from sglang_kevlar.runtime.processes.process import die_with_parent

if __name__ == "__main__":
    die_with_parent()  # before the other imports, which take a while

from sglang_kevlar.features import rank as features
from sglang_kevlar.worker import rank


def preload() -> None:
    """Import what a rank needs until it is ready. The fork server calls this after it has imported SGLang."""
    import sglang_kevlar.worker.scheduler  # noqa: F401

    features.preload()


def main() -> None:
    parser = rank.argument_parser()
    features.add_arguments(parser)
    args = parser.parse_args()
    rank.main(args, lambda this_rank: features.serve(this_rank, args.in_place, args.daemon_rendezvous))


if __name__ == "__main__":
    main()
