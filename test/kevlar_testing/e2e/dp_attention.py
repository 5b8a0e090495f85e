"""Flags and requests of groups with data-parallel attention."""

from __future__ import annotations

from kevlar_testing.e2e.token_requests import request, tokens

FLAGS = ("--tp-size", "2", "--attn-dp-size", "2", "--ep-size", "2")
#: enough requests for both DP ranks
CASES = [request(tokens(length, length), 120) for length in (40, 300, 700, 90, 500, 20)]
