"""Load through a fault, as clients see it. ``verify`` and the benchmarks share this package."""
