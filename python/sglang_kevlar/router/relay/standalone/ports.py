"""Opens the ports of a router without SGLang."""

from __future__ import annotations

from typing import Any

from starlette.types import ASGIApp

from sglang_kevlar.config.addresses import join_address
from sglang_kevlar.http_common import admin_port, certificates, connections
from sglang_kevlar.http_common.service import Service
from sglang_kevlar.router.relay.standalone.flags import Settings


def open_ports(app: ASGIApp, settings: Settings) -> tuple[str, list[Service]]:
    """The URL for clients, and a server for each port. Raises OSError with a message that names the flag."""
    args, http = settings.kevlar, settings.http
    certificates.check_served(http.ssl_certfile, http.ssl_keyfile, http.ssl_keyfile_password, http.ssl_ca_certs)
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
    scheme = "https" if http.ssl_certfile else "http"
    return f"{scheme}://{join_address(http.host, listener.getsockname()[1])}", servers
