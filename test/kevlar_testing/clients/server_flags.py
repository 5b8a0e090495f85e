"""The flags of the server that the tests of clients share."""

SERVER_FLAGS = (
    *("--served-model-name", "tiny"),
    *("--restart-backoff", "0.1", "--restart-backoff-max", "0.5"),
    # Kills are so frequent that a healthy request may see several.
    *("--poison-deaths", "5"),
    # Without any parser SGLang leaves out log-probabilities of streaming chat, depending on timing
    # (docs/guides/clients.md).
    *("--tool-call-parser", "qwen"),
    # A model with random weights would otherwise pad its JSON with white space forever.
    "--constrained-json-disable-any-whitespace",
    # A short interval, so that every client receives keep-alives during each failover.
    *("--stream-keep-alive", "0.01"),
)
