"""The requests, client and verdicts of the conformance suite."""
