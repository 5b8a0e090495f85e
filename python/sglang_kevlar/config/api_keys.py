"""Reads API keys from the environment, which other users of a host cannot see, unlike a command line."""

from __future__ import annotations

import os

import msgspec

from sglang_kevlar.config.plan import KevlarArgs

#: The variable that gives each key, by the field of its flag. A flag or the --config file takes precedence.
KEY_ENVIRONMENTS = {
    "api_key": "SGLANG_KEVLAR_API_KEY",
    "admin_api_key": "SGLANG_KEVLAR_ADMIN_API_KEY",
    "worker_api_key": "SGLANG_KEVLAR_WORKER_API_KEY",
    "worker_admin_api_key": "SGLANG_KEVLAR_WORKER_ADMIN_API_KEY",
}
#: The keys that callers send, which are fields of SGLang's ``ServerArgs``.
SERVER_KEYS = ("api_key", "admin_api_key")
#: The keys that a router sends, which are fields of ``KevlarArgs``.
WORKER_KEYS = ("worker_api_key", "worker_admin_api_key")
#: SGLang takes its admin key from this variable.
_SGLANG_ADMIN_KEY_ENVIRONMENT = "SGLANG_ADMIN_API_KEY"
VARIABLES = (*KEY_ENVIRONMENTS.values(), _SGLANG_ADMIN_KEY_ENVIRONMENT)


def from_environment(field: str) -> str | None:
    """The key of this field; None if its variable is unset or empty."""
    # A Kubernetes Secret that was made from a file ends with a newline, which no header can carry.
    key = os.environ.get(KEY_ENVIRONMENTS[field], "").strip()
    if not key and field == "admin_api_key":
        key = os.environ.get(_SGLANG_ADMIN_KEY_ENVIRONMENT, "")
    return key or None


def with_worker_keys(args: KevlarArgs) -> KevlarArgs:
    """``args``, with the workers' keys that it lacks taken from the environment."""
    keys = {field: getattr(args, field) or from_environment(field) for field in WORKER_KEYS}
    return msgspec.structs.replace(args, **keys)


def move_worker_keys_to_environment(args: KevlarArgs) -> KevlarArgs:
    """``args`` without the workers' keys, for the command line of a child that calls `with_worker_keys`."""
    for field in WORKER_KEYS:
        if key := getattr(args, field):
            os.environ[KEY_ENVIRONMENTS[field]] = key
    return msgspec.structs.replace(args, **dict.fromkeys(WORKER_KEYS))
