"""Reloads TLS certificates when their files change, as cert-manager and Vault make them do every few days.

The files are checked for each new connection. Open connections keep what they have negotiated.
"""

from __future__ import annotations

import logging
import os
import ssl
from collections.abc import Callable, Iterable
from functools import cache, partial
from typing import Any

from sglang_kevlar.core import clock
from sglang_kevlar.http_common import descriptors

logger = logging.getLogger(__name__)

#: Interval between two tries to load files that are unusable. A certificate and its key are not replaced at once.
RETRY_INTERVAL_S = 1.0


class RenewedContext:
    def __init__(self, paths: Iterable[str | None], load: Callable[[], ssl.SSLContext]) -> None:
        """``load``: makes a context from the files at ``paths``. Raises OSError if they are unusable now."""
        self._paths = [str(path) for path in paths if path]
        self._load = load
        #: of the files behind `_context`; taken before they are read, so that no change is missed
        self._versions = self._current_versions()
        self._context = load()
        #: monotonic time of the next try; None unless the last one has failed
        self._retry_at: float | None = None

    def current(self) -> ssl.SSLContext:
        """The context of the newest files that were usable."""
        versions = self._current_versions()
        may_try = self._retry_at is None or clock.monotonic() >= self._retry_at
        if versions != self._versions and may_try:
            self._reload(versions)
        return self._context

    def _reload(self, versions: list[object]) -> None:
        pairs = zip(self._paths, versions, self._versions, strict=True)
        changed = ", ".join(path for path, new, old in pairs if new != old)
        try:
            descriptors.lowest_free()  # without one, OpenSSL would silently leave out the host's CA store
            self._context = self._load()
        except OSError as error:
            if self._retry_at is None:
                logger.warning("Keeping the previous TLS certificates: cannot use the new %s: %s", changed, error)
            self._retry_at = clock.monotonic() + RETRY_INTERVAL_S
        else:
            logger.info("Reloaded the TLS certificates, because of a change in %s", changed)
            self._versions = versions
            self._retry_at = None

    def _current_versions(self) -> list[object]:
        return [_version_of(path) for path in self._paths]


def _version_of(path: str) -> object:
    """Follows symbolic links, by which Kubernetes replaces the files of a Secret."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return found.st_ino, found.st_size, found.st_ctime_ns


def check_served(certfile: str | None, keyfile: str | None, password: str | None, ca_certs: str | None) -> None:
    """Raises OSError if an HTTP server cannot use these values of the --ssl flags.

    Uvicorn's errors name no file, and it would ask for the password of a key at the terminal.
    """
    if not certfile or not keyfile:
        return
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(certfile, keyfile, password or "")
    except OSError as error:
        raise OSError(
            f"--ssl-certfile {certfile} and --ssl-keyfile {keyfile} must be a certificate and its key in PEM format, "
            f"and an encrypted key needs --ssl-keyfile-password: {error}"
        ) from error
    try:
        if ca_certs:
            context.load_verify_locations(ca_certs)
    except OSError as error:
        raise OSError(f"--ssl-ca-certs {ca_certs} cannot be used: {error}") from error


@cache
def renew_served() -> None:
    """Make the HTTP servers that are created from now on reload --ssl-certfile and --ssl-keyfile."""
    import uvicorn.config

    create = uvicorn.config.create_ssl_context

    def create_renewed(**settings: Any) -> ssl.SSLContext:
        paths = (settings[name] for name in ("certfile", "keyfile", "ca_certs"))
        renewed = RenewedContext(paths, partial(create, **settings))

        def on_handshake(connection: ssl.SSLObject | ssl.SSLSocket, *_: object) -> None:
            connection.context = renewed.current()

        context = renewed.current()
        context.sni_callback = on_handshake  # also called if the client names no server
        return context

    uvicorn.config.create_ssl_context = create_renewed  # type: ignore[assignment]
