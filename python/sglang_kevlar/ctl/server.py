"""HTTP client for the /kevlar/ routes of a running server."""

from __future__ import annotations

import http.client
import json
import urllib.error
import urllib.parse
import urllib.request
from typing import Any

from sglang_kevlar.runtime import launch_secret
from sglang_kevlar.runtime.processes.port_probe import open_url

_MAX_BYTES = 16 << 20


class CommandError(Exception):
    """The command failed. The message says why."""

    exit_status = 1


class UnreachableError(CommandError):
    """The address is unreachable, or is not an SGLang-Kevlar server."""

    exit_status = 3


class AuthenticationError(CommandError):
    exit_status = 4


class CorruptionFoundError(CommandError):
    exit_status = 5


class Server:
    def __init__(self, url: str, api_key: str | None, admin_api_key: str | None, timeout: float = 10.0) -> None:
        self.url = url.rstrip("/")
        self._timeout = timeout
        self._secret = launch_secret.find(self.url)
        #: A server may have separate client and admin keys. If only one key is given, it is used for both.
        self._key = self._secret or api_key or admin_api_key
        self._admin_key = self._secret or admin_api_key or api_key

    def status(self) -> dict[str, Any]:
        """Raises CommandError."""
        status = self._request("GET", "/kevlar/status", self._key)
        if not isinstance(status, dict) or not isinstance(status.get("groups"), list):
            raise UnreachableError(f"{self.url}: the response is not from an SGLang-Kevlar server")
        return status

    def maintain(self, group: int, action: str, **query: float) -> None:
        """Raises CommandError."""
        query_string = f"?{urllib.parse.urlencode(query)}" if query else ""
        self._request("POST", f"/kevlar/groups/{group}/{action}{query_string}", self._admin_key)

    def order_devices(self, *path: str, **query: str) -> dict[str, list[str]]:
        """Raises CommandError."""
        route = "/".join(["/kevlar/devices", *(urllib.parse.quote(part, safe="") for part in path)])
        return self._request("POST", f"{route}?{urllib.parse.urlencode(query)}", self._admin_key)

    def switch_feature(self, feature: str, action: str) -> dict[str, list[int]]:
        """Raises CommandError."""
        route = f"/kevlar/features/{urllib.parse.quote(feature, safe='')}/{action}"
        return self._request("POST", route, self._admin_key)

    def roll_weights(self, **fields: Any) -> None:
        """Raises CommandError."""
        self._request("POST", "/kevlar/weights", self._admin_key, json.dumps(fields).encode())

    def audit(self, timeout: float) -> list[dict[str, Any]]:
        """Raises CommandError."""
        return self._request("POST", "/kevlar/audit", self._admin_key, timeout=timeout)["audits"]

    def _request(
        self, method: str, path: str, key: str | None, body: bytes | None = None, timeout: float | None = None
    ) -> Any:
        try:
            request = urllib.request.Request(self.url + path, body, method=method)
            if body is not None:
                request.add_header("Content-Type", "application/json")
            if key:
                request.add_header("Authorization", f"Bearer {key}")
            with open_url(request, timeout=timeout or self._timeout, by_proxy=self._secret is None) as response:
                return json.loads(response.read(_MAX_BYTES))
        except urllib.error.HTTPError as error:
            with error:
                raise self._to_command_error(error, path) from error
        except (OSError, UnicodeError, http.client.HTTPException) as error:
            reason = error.reason if isinstance(error, urllib.error.URLError) else str(error) or type(error).__name__
            raise UnreachableError(f"{self.url}: cannot be reached: {reason}") from error
        except ValueError as error:
            raise UnreachableError(f"{self.url}: the response is not from an SGLang-Kevlar server: {error}") from error

    def _to_command_error(self, error: urllib.error.HTTPError, path: str) -> CommandError:
        message = _message(error)
        if error.code == 403 and message:  # no key would help
            return AuthenticationError(f"{self.url}: {message}")
        if error.code in (401, 403):
            return AuthenticationError(f"{self.url}: the key is missing or wrong for {path.partition('?')[0]}")
        if message is None and error.code == 404:
            hint = "this is not an SGLang-Kevlar server, or its admin routes are on a separate --admin-port"
            return UnreachableError(f"{self.url}: has no {path.partition('?')[0]}: {hint}")
        return CommandError(message or f"{self.url}: {error.code} {error.reason}")


def _message(error: urllib.error.HTTPError) -> str | None:
    """Return the message of an SGLang-Kevlar error response, or None for any other body."""
    try:
        details = json.loads(error.read(_MAX_BYTES))["error"]
        is_from_key_check = error.code == 403 and isinstance(details, str)
        message = details if is_from_key_check else details["message"]
    except (OSError, ValueError, LookupError, TypeError):
        return None
    return message if isinstance(message, str) else None
