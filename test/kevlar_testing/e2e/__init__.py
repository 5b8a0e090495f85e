"""Real servers under test, their load and their faults."""
