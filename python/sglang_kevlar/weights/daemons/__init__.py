"""SGLang's weight cache daemons, started and supervised by the launch (``--weight-cache-mode daemon``)."""
