"""KV cache replication (the shadow): each worker group keeps a copy of another group's KV."""
