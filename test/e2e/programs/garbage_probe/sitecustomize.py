"""With this folder on PYTHONPATH, a new interpreter reports its garbage."""

from kevlar_testing.e2e import garbage

garbage.install()
