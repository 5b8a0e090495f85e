"""What token mode and relay mode both need to resume a response on an external worker. Nothing here imports SGLang."""
