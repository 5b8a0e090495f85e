"""The router: failover in front of external workers (unmodified SGLang servers).

It replaces sglang-router, whose Python API is ``from sglang_kevlar.router import RouterArgs, launch_router`` here.
`flags` lists sglang-router's flags, `arguments` parses them, `translation` converts them to our server's flags, and
`launch` starts a router.
"""

from sglang_kevlar.router.arguments import RouterArgs
from sglang_kevlar.router.launch import launch_router, parse_router_args

__all__ = ["RouterArgs", "launch_router", "parse_router_args"]
