"""The adapter for SGLang 1.0 and later. Its docstrings define the interface that `upstream.adapter` offers."""
