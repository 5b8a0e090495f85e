"""The default setup on one GPU, with a model of real size."""
