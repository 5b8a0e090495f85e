"""Pytest plugins; `test/conftest.py` loads them."""
