"""Tells the router's own trouble from a worker's. An error with such a cause is no evidence about the worker."""

from __future__ import annotations

import errno
import ssl

from sglang_kevlar.http_common import descriptors

_SHORTAGES = {
    errno.ENFILE: "the router's host has no file descriptors left (fs.file-max)",
    errno.ENOMEM: "the router is out of memory",
    errno.ENOBUFS: "the router's host has no memory left for sockets",
    errno.EADDRNOTAVAIL: "the router's host has no local port or address left to connect from",
}
#: parts of the names of the TLS alerts with which a server refuses a client's certificate
_CERTIFICATE_ALERTS = ("ALERT_CERTIFICATE", "ALERT_BAD_CERTIFICATE", "ALERT_UNSUPPORTED_CERT", "ALERT_UNKNOWN_CA")


def shortage(error: OSError) -> str:
    """What the router lacks to reach any worker; empty if ``error`` has another cause."""
    if isinstance(error, ssl.SSLError):  # its numbers are OpenSSL's
        return ""
    if error.errno == errno.EMFILE:
        return f"the router has no file descriptors left ({descriptors.advice()})"
    return _SHORTAGES.get(error.errno or 0, "")


def certificate_problem(error: OSError) -> str:
    """Why the router's certificates do not fit a worker, to follow the worker's URL; empty for other errors."""
    if isinstance(error, ssl.SSLCertVerificationError):
        untrusted = f"has a certificate that this host does not trust ({error.verify_message})"
        return f"{untrusted}; --ca-cert-paths FILE adds trusted certificates"
    reason = getattr(error, "reason", None) or ""
    if any(alert in reason for alert in _CERTIFICATE_ALERTS):
        return f"refuses the router's client certificate ({reason}); set or renew --client-cert-path"
    return ""


def cause_of(error: OSError, url: str) -> str:
    """Why the router itself cannot talk to the worker at ``url``; empty if the worker or the network may be why."""
    problem = certificate_problem(error)
    return f"{url} {problem}" if problem else shortage(error)
