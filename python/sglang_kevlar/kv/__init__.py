"""KV that survives a crash or travels between worker groups: persistence, replication and PD disaggregation."""
