"""A weight cache daemon that replies to every message and has no weights."""

import socket
import sys

from sglang.srt.weight_cache.protocol import recv_msg, send_msg

listener = socket.socket(socket.AF_UNIX)
listener.bind(sys.argv[1])
listener.listen()
while True:
    line, _ = listener.accept()
    with line:
        recv_msg(line)
        send_msg(line, {"status": "ok"})
