# siblings (recommended): servers that cover for each other, behind routers. Uses `model`, `groups` and `router`.
# server: frontends, and model replicas (worker groups) that join them. Uses `model`, `frontend` and `groups`.
# router: routers in front of SGLang servers that already run. Uses `router`.
mode: server

# The prefix of all object names. Default: the release name.
fullnameOverride: ""

# No image is published: docs/getting-started/docker.md shows how to build one.
image:
  repository: sglang-kevlar
  # Required, unless `digest` is set: VERSION-sglang1.0, or VERSION-router for a router in relay mode.
  tag: ""
  digest: ""
  pullPolicy: ""
# Such as [{name: my-registry}].
imagePullSecrets: []

auth:
  # A Secret with the entries `admin-key`, `api-key` (if required) and `key` (the cluster key, except for mode=router).
  # Default: the chart generates the keys once, and keeps them. Required with `helm template` and Argo CD.
  existingSecret: ""
  # Clients must send `api-key` as their bearer token. Admin routes always need `admin-key`.
  requireApiKey: true

# A router in token mode reads the tokenizer with `existingClaim`, `cacheClaim` and `hfToken` too.
model:
  # Required, except for mode=router: a name on the Hugging Face hub, or a path such as /models/Qwen3-8B.
  path: ""
  # A PersistentVolumeClaim that all pods can read. It is mounted read-only at /models.
  existingClaim: ""
  # A ReadWriteMany claim for downloads from the hub, and for compiled kernels. Without it, each new container
  # downloads and compiles again. Pods then get their runAsUser as fsGroup, unless podSecurityContext has one.
  cacheClaim: ""
  # The Secret entry with a token for gated models.
  hfToken: {name: "", key: token}
  tpSize: 1
  ppSize: 1
  # SGLang's own flags, such as [--served-model-name=qwen, --context-length=32768].
  args: []

# Frontends hold the client connections, and need no GPU.
frontend:
  replicas: 2
  # Whether frontends must (required) or should (preferred) run on different nodes.
  antiAffinity: required
  # How long responses may take to finish when a pod is deleted. The grace period follows from it.
  drainTimeoutSeconds: 3600
  shmSize: 1Gi
  # auto: 4 cores and 8Gi. An `auto` request is lowered to a given limit, and an `auto` limit raised to a given request.
  resources:
    requests: {cpu: auto, memory: auto}
    limits: {memory: auto}
  # Flags of SGLang-Kevlar, such as [--hold-timeout=120].
  extraArgs: []
  # `groups` and `router` accept all of the following too.
  extraEnv: []
  envFrom: []
  extraVolumes: []
  extraVolumeMounts: []
  initContainers: []
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  # In addition to the chart's tolerations.
  tolerations: []
  # A podAntiAffinity in here replaces the chart's.
  affinity: {}
  # Default for frontends: across zones where possible.
  topologySpreadConstraints: []
  priorityClassName: ""
  runtimeClassName: ""
  # Any fields of the pod's spec, such as {schedulerName: volcano}. They are merged over what the chart renders, and
  # null removes a field. The container is named frontend, group, sglang (a sibling) or router.
  podSpec: {}

# Each model replica is one pod.
groups:
  replicas: 2
  # GPUs of each replica. auto: tpSize x ppSize. 0: run on the CPU.
  gpus: auto
  # Empty if the GPUs come from `resources.claims` (Dynamic Resource Allocation).
  gpuResource: nvidia.com/gpu
  # With free GPUs for one more replica, 0 and 1 keep the full capacity during an upgrade.
  maxUnavailable: 1
  maxSurge: 0
  # How long a deleted replica keeps serving the responses that no other replica takes.
  drainTimeoutSeconds: 3600
  shmSize: 8Gi
  resources:
    # auto: 4 cores and 32Gi per GPU, and at least 8 cores and 64Gi. If the pod downloads the model to its own disk,
    # also 20Gi of ephemeral-storage per GPU; give the size of a model that is larger.
    requests: {cpu: auto, memory: auto, ephemeral-storage: auto}
    # auto: 64Gi per GPU. Replicated KV takes up to half of the limit.
    limits: {memory: auto}
  # Flags of `sglang-kevlar worker-group`, or for siblings of `serve`, such as [--shadow-min-context=1024].
  # [--stock] is the way back: siblings then run SGLang's own server.
  extraArgs: []
  # A ScaledObject in place of `replicas`. Needs KEDA, and monitoring.serviceMonitor.
  autoscaling:
    enabled: false
    minReplicas: 2
    maxReplicas: 8
    # Running and waiting requests. Keep it below --max-running-requests.
    requestsPerReplica: 32
    prometheusUrl: http://prometheus-operated.monitoring:9090

router:
  replicas: 2
  # relay, or token, which needs an image with the workers' SGLang release.
  mode: relay
  # Such as VERSION-router, the small image for relay mode. Default: the image of the other pods.
  imageTag: ""
  # For mode=router. Set `selector`, or `prefillSelector` and `decodeSelector`, or `urls`.
  workers:
    # Labels of the SGLang pods, such as {app: sglang}.
    selector: {}
    prefillSelector: {}
    decodeSelector: {}
    port: 30000
    # Default: the release's namespace.
    namespace: ""
    urls: []
    # The Secret entry with the workers' --api-key, if they have one.
    apiKey: {name: "", key: api-key}
  antiAffinity: preferred
  drainTimeoutSeconds: 3600
  # Default: 1 core and 256 MiB, up to 1 GiB, in relay mode; 2 cores and 4 GiB in token mode.
  resources: {}
  # Flags of `sglang-kevlar router`, such as [--policy=round_robin].
  extraArgs: []

service:
  type: ClusterIP
  port: 30000
  annotations: {}

# docs/guides/gateways.md lists the timeouts and buffer settings that streams need.
ingress:
  enabled: false
  className: ""
  host: ""
  # Not /, because /metrics needs no key.
  paths: [/v1, /generate, /kevlar/requests]
  tlsSecret: ""
  annotations: {}

networkPolicy:
  # Closes all ports but HTTP to pods outside the release.
  enabled: true
  # NetworkPolicy peers that may use the HTTP port: clients, the Ingress controller and Prometheus. Default: all.
  httpFrom: []

podDisruptionBudget:
  enabled: true

# An existing ServiceAccount for all pods. Default: routers get their own, and other pods use the namespace's default.
serviceAccountName: ""

# These two meet the Pod Security level `restricted`. null removes a field. Any uid works:
# `runAsUser: 0` turns runAsNonRoot off, and `privileged` allows privilege escalation.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1000
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}

# kube-prometheus-stack selects the first two by the label `release: NAME_OF_ITS_RELEASE`.
monitoring:
  serviceMonitor: {enabled: false, interval: 5s, labels: {}}
  # The alerts and the dashboard cover all releases, so enable them in only one release.
  prometheusRule: {enabled: false, labels: {}}
  # A ConfigMap for Grafana's dashboard sidecar.
  dashboard: {enabled: false, labels: {grafana_dashboard: "1"}}

# More objects for the release, such as an HTTPRoute or an ExternalSecret. They are installed as written.
extraObjects: []
