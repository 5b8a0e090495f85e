"""The supervisor of a worker group: starts its processes, restarts them after a crash, and keeps a warm standby."""
