"""Compares the CPU time of each interface with unmodified SGLang's; `run` is the program."""
