"""The target of transfers: reads commands line by line, and prints descriptors and checksums of its window."""

import sys
import zlib

from sglang_kevlar.kv import transport

taken = transport.choose(*sys.argv[1:])
for line in sys.stdin:
    word, *rest = line.split()
    if word == "take":
        window = taken.take(rest[0], int(rest[1]))
        print(window.descriptor, flush=True)
    elif word == "close":
        window.close()
    else:
        offset, size = map(int, rest)
        print(zlib.crc32(window.bytes[offset : offset + size].data), flush=True)
