"""KV cache replication, called the shadow in flags and metrics: each worker group holds a copy of another's KV."""
