"""Opens the ports of a router without SGLang."""

from __future__ import annotations

import ssl
from typing import Any

from starlette.types import ASGIApp

from sglang_kevlar.router.relay.standalone.flags import HttpArgs, Settings
from sglang_kevlar.server import admin_port, certificates, connections
from sglang_kevlar.server.plugin import Service


def open_ports(app: ASGIApp, settings: Settings) -> tuple[str, list[Service]]:
    """The URL for clients, and a server for each port. Raises OSError with a message that names the flag."""
    args, http = settings.kevlar, settings.http
    _check_certificates(http)
    certificates.renew_served()
    listener = admin_port.bind("--port", http.host, http.port)
    listener.listen()  # until then, another socket could be bound to the same port
    options: dict[str, Any] = {"timeout_keep_alive": settings.keep_alive_timeout_s, "log_config": None, "ws": "none"}
    # A log line for each request would cost as much as the request.
    options |= {"log_level": http.log_level_http or "warning", "access_log": http.log_level_http in ("info", "debug")}
    options["proxy_headers"] = options["access_log"]  # nothing else reads a client's address
    for_clients = {"http": connections.PacedConnection, "root_path": http.fastapi_root_path, **admin_port.tls_of(http)}
    try:
        servers: list[Service] = [admin_port.ExtraPort(app, [], [listener], **for_clients, **options)]
        if args.admin_port:
            servers.append(admin_port.admin_server(app, args, http, **options))
        if args.prometheus_port:
            servers.append(admin_port.metrics_server(app, args, **options))
    except OSError:
        listener.close()
        raise
    scheme, host = "https" if http.ssl_certfile else "http", f"[{http.host}]" if ":" in http.host else http.host
    return f"{scheme}://{host}:{listener.getsockname()[1]}", servers


def _check_certificates(http: HttpArgs) -> None:
    """Uvicorn's errors name no file, and it would ask for the password of a key at the terminal."""
    if not http.ssl_certfile:
        return
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    try:
        context.load_cert_chain(http.ssl_certfile, http.ssl_keyfile, http.ssl_keyfile_password or "")
    except OSError as error:
        raise OSError(
            f"--ssl-certfile {http.ssl_certfile} and --ssl-keyfile {http.ssl_keyfile} must be a certificate and its "
            f"key in PEM format, and an encrypted key needs --ssl-keyfile-password: {error}"
        ) from error
    try:
        if http.ssl_ca_certs:
            context.load_verify_locations(http.ssl_ca_certs)
    except OSError as error:
        raise OSError(f"--ssl-ca-certs {http.ssl_ca_certs} cannot be used: {error}") from error
