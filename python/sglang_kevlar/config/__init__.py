"""Flags, the checks of a launch, the support table, and the launch plan that every process loads."""
