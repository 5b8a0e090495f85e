"""What replication, the persistent pool and PD disaggregation share: how KV is named, and how it enters a pool."""
