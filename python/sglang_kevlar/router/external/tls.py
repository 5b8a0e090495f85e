"""Whom this host trusts of the plain servers, and who it is to them."""

from __future__ import annotations

import ssl
from functools import cache

from sglang_kevlar.config.plan import KevlarArgs

_args = KevlarArgs()


def use(args: KevlarArgs) -> None:
    """Take --ca-cert-paths and --client-cert-path of this launch. To be called before the first `context`."""
    global _args
    _args = args


@cache
def context() -> ssl.SSLContext:
    """Checks certificates as every program of this host does. SSL_CERT_FILE names a file with others.

    Raises OSError for a file of --ca-cert-paths or --client-cert-path that cannot be used.
    """
    made = ssl.create_default_context()
    for path in _args.ca_cert_paths:
        made.load_verify_locations(path)
    if _args.client_cert_path is not None:
        made.load_cert_chain(_args.client_cert_path, _args.client_key_path)
    return made
