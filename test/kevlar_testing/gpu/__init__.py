"""What the tests on real GPUs share."""
