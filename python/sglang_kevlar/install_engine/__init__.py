"""Installs SGLang beside SGLang-Kevlar, even where SGLang's own dependencies cannot be installed.

Start with `__main__`, the command ``sglang-kevlar install-engine``. These modules run before anything is installed, so
they import only the standard library and three modules of `config` that do the same: `cuda_toolkit`, `gpu_driver` and
`installation`.
"""
