"""The worlds of the deterministic simulation."""
