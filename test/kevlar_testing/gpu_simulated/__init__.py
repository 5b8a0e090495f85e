"""A simulated GPU, and SGLang on it."""
