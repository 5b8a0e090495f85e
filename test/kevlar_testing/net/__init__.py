"""Simulated hosts, network faults and load balancers."""
