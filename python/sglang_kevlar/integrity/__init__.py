"""Finds workers that respond with wrong output, and repairs them. The README explains how the modules fit together."""
