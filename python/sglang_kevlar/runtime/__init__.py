"""The processes of one host: launcher, supervisors, fork server, warm standby, and the monitor of local groups."""
