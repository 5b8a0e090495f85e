"""``HOST [SECRET_FILE]``: holds a launch's secret and listens, until standard input closes. Prints port and secret."""

import socket
import sys

from sglang_kevlar.runtime import launch_secret

secret = launch_secret.of_launch(sys.argv[2] if sys.argv[2:] else None)
dual_stack = {"family": socket.AF_INET6, "dualstack_ipv6": True} if sys.argv[1] == "::" else {}
with socket.create_server((sys.argv[1], 0), **dual_stack) as listener, launch_secret.offered(secret):
    print(listener.getsockname()[1], secret, flush=True)
    sys.stdin.read()
