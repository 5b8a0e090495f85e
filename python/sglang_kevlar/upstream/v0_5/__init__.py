"""The adapter for SGLang 0.5. It offers the interface of `v1_0`, and works around the bugs that 1.0 has fixed."""
