# A copy of all of the chart's values, with a user's edits.
mode: server
fullnameOverride: ''
image: {repository: sglang-kevlar, tag: test, digest: '', pullPolicy: ''}
imagePullSecrets: []
auth: {existingSecret: keys, requireApiKey: true}
model:
  path: org/model
  existingClaim: ''
  cacheClaim: ''
  hfToken: {name: '', key: token}
  tpSize: 1
  ppSize: 1
  args: []
frontend:
  replicas: 2
  antiAffinity: required
  drainTimeoutSeconds: 3600
  shmSize: 1Gi
  resources:
    requests: {cpu: auto, memory: auto}
    limits: {memory: auto}
  extraArgs: [--allow-version-skew, --hang-timeout=99]
  extraEnv: []
  envFrom: []
  extraVolumes: []
  extraVolumeMounts: []
  initContainers: []
  podLabels: {}
  podAnnotations: {}
  nodeSelector: {}
  tolerations: []
  affinity: {}
  topologySpreadConstraints: []
  priorityClassName: ''
  runtimeClassName: ''
  podSpec: {}
groups:
  replicas: 2
  gpus: auto
  gpuResource: nvidia.com/gpu
  maxUnavailable: 1
  maxSurge: 0
  drainTimeoutSeconds: 3600
  shmSize: 8Gi
  resources:
    requests: {cpu: auto, memory: auto, ephemeral-storage: auto}
    limits: {memory: auto}
  extraArgs: [--disable-features, file-pins, reset]
  autoscaling: {enabled: false, minReplicas: 2, maxReplicas: 8, requestsPerReplica: 32, prometheusUrl: 'http://prometheus-operated.monitoring:9090'}
router:
  replicas: 2
  mode: relay
  workers:
    selector: {}
    prefillSelector: {}
    decodeSelector: {}
    port: 30000
    namespace: ''
    urls: []
    apiKey: {name: '', key: api-key}
  antiAffinity: preferred
  drainTimeoutSeconds: 3600
  resources: {}
  extraArgs: []
service:
  type: ClusterIP
  port: 30000
  annotations: {}
ingress:
  enabled: false
  className: ''
  host: ''
  paths: [/v1, /generate, /kevlar/requests]
  tlsSecret: ''
  annotations: {}
networkPolicy:
  enabled: true
  httpFrom: []
podDisruptionBudget: {enabled: true}
serviceAccountName: ''
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 1000
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  capabilities:
    drop: [ALL]
monitoring:
  serviceMonitor:
    enabled: false
    interval: 5s
    labels: {}
  prometheusRule:
    enabled: false
    labels: {}
  dashboard:
    enabled: false
    labels: {grafana_dashboard: '1'}
extraObjects: []
