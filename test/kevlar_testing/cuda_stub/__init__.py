"""SGLang's real CUDA code paths up to the first kernel: CUDA PyTorch, a stub driver, and mocked devices."""
