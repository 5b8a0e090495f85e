# The chart's routers in relay mode, in front of ../manifests/router/servers.yaml.
mode: router
router:
  workers:
    selector: {app: sglang}
