"""Streams that carry their own record to our router, so that any equal server can resume them."""
