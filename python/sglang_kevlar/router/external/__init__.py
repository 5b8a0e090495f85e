"""Unpatched SGLang servers as worker groups, over their public HTTP API."""
