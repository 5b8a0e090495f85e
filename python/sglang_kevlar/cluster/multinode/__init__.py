"""Worker groups whose ranks are spread over several hosts."""
