"""Fakes and in-process setups for unit tests and the simulation."""
