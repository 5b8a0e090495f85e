"""A browser, and a server for it."""
