"""Chaos testing: inject faults into a running staging server, and check whether its clients are affected.

Start with `run`, which executes a `scenario` with a load generator (`load`) and a fault schedule (`faults`), and ends
with a `verdict`. The package calls the server's HTTP API and signals its processes. `fault_injection` is the part that
runs inside a rank, with ``--allow-chaos``.
"""
