# Values that enable each optional field of the chart's built-in kinds, for both modes.
image: {repository: "registry.example.com:5000/kevlar", tag: test, pullPolicy: Always}
imagePullSecrets: [{name: registry}]
auth: {existingSecret: keys}
model: {existingClaim: weights, cacheClaim: downloads, hfToken: {name: hub}}
frontend: &pod
  antiAffinity: required
  drainTimeoutSeconds: 1000000
  extraArgs: [--hang-timeout=99]
  extraEnv: [{name: EXTRA, value: "1"}]
  envFrom: [{configMapRef: {name: settings}}]
  extraVolumes: [{name: scratch, emptyDir: {}}]
  extraVolumeMounts: [{name: scratch, mountPath: /scratch}]
  initContainers: [{name: prepare, image: busybox}]
  podLabels: {team: "7"}
  podAnnotations: {note: "a: b"}
  nodeSelector: {pool: serving}
  tolerations: [{key: dedicated, operator: Exists}]
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms: [{matchExpressions: [{key: spot, operator: DoesNotExist}]}]
  topologySpreadConstraints: [{topologyKey: rack, maxSkew: 1, whenUnsatisfiable: DoNotSchedule}]
  priorityClassName: high
  runtimeClassName: nvidia
  podSpec: {schedulerName: volcano, hostIPC: true}
groups: *pod
router: *pod
serviceAccountName: serving
service: {type: LoadBalancer, port: 80, annotations: {internal: "true"}}
ingress: {enabled: true, className: nginx, host: "*.example.com", tlsSecret: tls, annotations: {timeout: "3600"}}
networkPolicy: {httpFrom: [{namespaceSelector: {matchLabels: {team: chat}}}]}
monitoring: {dashboard: {enabled: true}}
extraObjects: [{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}}]
