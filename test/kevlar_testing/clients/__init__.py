"""Client programs and RL trainers."""
