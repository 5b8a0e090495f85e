"""``sglang-kevlar verify``: shows what failover a deployment gets, on its own hardware."""
