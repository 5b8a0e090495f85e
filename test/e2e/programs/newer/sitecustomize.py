"""On the PYTHONPATH of a worker group under test, this makes the group report a newer software version."""

import sglang_kevlar.version

sglang_kevlar.version.__version__ = "9.9.9"
