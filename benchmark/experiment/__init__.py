"""Kill one model replica under open-loop load. `compare.py` and the paper's experiment (`run.py`) share this code."""
