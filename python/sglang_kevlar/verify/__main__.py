"""``python -m sglang_kevlar.verify``: verifies a server with a model, or a router with running workers."""

from __future__ import annotations

import sys
from collections.abc import Sequence


def main(argv: Sequence[str] | None = None) -> int:
    given = list(sys.argv[1:] if argv is None else argv)
    if any(word.partition("=")[0].replace("_", "-") == "--worker-urls" for word in given):
        from sglang_kevlar.verify.workers.command import main as verify_workers

        return verify_workers(given)
    from sglang_kevlar.verify.server.command import main as verify_server

    return verify_server(given)


if __name__ == "__main__":
    sys.exit(main())
