"""Containers of our images."""
