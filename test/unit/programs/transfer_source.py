"""A Mooncake source that has loaded nothing yet. Arguments: host, size, and the target's window descriptor."""

import sys

from sglang_kevlar.kv import transport

window = transport.choose("mooncake", sys.argv[1]).offer("", int(sys.argv[2]))
window.accepted(" ".join(sys.argv[3:]))
window.bytes[:] = 7
window.push(0, len(window.bytes))
