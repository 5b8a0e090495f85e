"""Fixtures, fakes and helpers that tests share. No test file imports another one."""
