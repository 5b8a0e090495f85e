"""``python echo.py``: prints a port, and echoes TCP bytes that arrive there. Numbers in UDP datagrams are recorded,
until a datagram ``report`` asks for them, in the order of their arrival."""

from __future__ import annotations

import json
import socket
import threading


def serve(connection: socket.socket) -> None:
    while data := connection.recv(1 << 20):
        connection.sendall(data)
    connection.close()


def datagrams(udp: socket.socket) -> None:
    came: list[int] = []
    while True:
        data, sender = udp.recvfrom(2048)
        if data == b"report":
            udp.sendto(json.dumps(came).encode(), sender)
        else:
            came.append(int(data))


tcp = socket.create_server(("0.0.0.0", 0))
udp = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
udp.bind(tcp.getsockname())
print(tcp.getsockname()[1], flush=True)
threading.Thread(target=datagrams, args=(udp,), daemon=True).start()
while True:
    threading.Thread(target=serve, args=(tcp.accept()[0],), daemon=True).start()
