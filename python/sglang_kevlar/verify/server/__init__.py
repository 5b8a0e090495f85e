"""``sglang-kevlar verify MODEL``: unmodified SGLang and SGLang-Kevlar, through a kill and a hang."""
