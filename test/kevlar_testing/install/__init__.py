"""Fresh environments with the wheel installed."""
