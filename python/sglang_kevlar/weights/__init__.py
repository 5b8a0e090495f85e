"""Weight updates at run time, rolling updates, RL trainers, and weights that survive a crash or come from a peer."""
