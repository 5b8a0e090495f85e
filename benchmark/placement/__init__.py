"""Replays a request trace under our placement and under its baselines. `run.py` is the program."""
