"""Load Mooncake, then compress with the system's zstd and print the size of the result."""

import ctypes

from sglang_kevlar.kv import transport

transport.require("mooncake")
content, compressed = b"abc" * 50, ctypes.create_string_buffer(400)
zstd = ctypes.CDLL("libzstd.so.1")
print(zstd.ZSTD_compress(compressed, ctypes.c_size_t(len(compressed)), content, ctypes.c_size_t(len(content)), 1))
