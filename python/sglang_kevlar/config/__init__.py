"""Flags, launch checks, the support table, and the launch plan that every process loads."""
