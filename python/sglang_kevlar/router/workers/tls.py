"""TLS settings for connections to external workers: trusted CAs and the client certificate."""

from __future__ import annotations

import ssl
from functools import cache

from sglang_kevlar.config.plan import KevlarArgs
from sglang_kevlar.http_common.certificates import RenewedContext

_args = KevlarArgs()


def use(args: KevlarArgs) -> None:
    """Use the --ca-cert-paths and --client-cert-path of this launch."""
    global _args
    _args = args
    _renewed.cache_clear()


def context() -> ssl.SSLContext:
    """The client context for a new connection. It also trusts the host's CA store, which SSL_CERT_FILE overrides.

    Raises OSError if a file of --ca-cert-paths or --client-cert-path has never been usable.
    """
    return _renewed().current()


@cache
def _renewed() -> RenewedContext:
    store = ssl.get_default_verify_paths()
    own = (*_args.ca_cert_paths, _args.client_cert_path, _args.client_key_path)
    return RenewedContext((*own, store.cafile, store.capath), _load)


def _load() -> ssl.SSLContext:
    ssl_context = ssl.create_default_context()
    for path in _args.ca_cert_paths:
        ssl_context.load_verify_locations(path)
    if _args.client_cert_path is not None:
        ssl_context.load_cert_chain(_args.client_cert_path, _args.client_key_path)
    return ssl_context


def problem(args: KevlarArgs) -> str | None:
    """Why the certificates of these flags, which were given to `use`, are unusable; None if they are usable."""
    if args.client_cert_path or args.ca_cert_paths:
        try:
            context()
        except OSError as error:
            return f"--client-cert-path or --ca-cert-paths cannot be used: {error}"
    return None
