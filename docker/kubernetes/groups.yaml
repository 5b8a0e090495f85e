# Worker groups: a pod each, with the GPUs of one model replica. They join all frontends.
# docs/guides/kubernetes.md says more.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: kevlar-group
  labels: {app: kevlar, role: group}
spec:
  replicas: 2
  strategy:
    type: RollingUpdate
    # One at a time, the next when its successor serves. Where GPUs for one more are free: 0 and 1.
    rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
  # Loading a large model takes its time; the default is 600.
  progressDeadlineSeconds: 3600
  selector:
    matchLabels: {app: kevlar, role: group}
  template:
    metadata:
      labels: {app: kevlar, role: group}
    spec:
      enableServiceLinks: false
      # The image's own user. Any other number does, too.
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        seccompProfile: {type: RuntimeDefault}
      # SIGTERM: its requests go on in other groups, and it ends, within seconds. --drain-timeout, and some to end.
      terminationGracePeriodSeconds: 3640
      affinity:
        podAntiAffinity:
          # Preferred: two groups on one node are better than one group.
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: kevlar, role: group}
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
      containers:
        - name: group
          image: sglang-kevlar:0.2.0-sglang1.0
          # So `kubectl describe pod` says why it has ended.
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          command: [python, -m, sglang_kevlar.launch_worker_group]
          args:
            - --join=kevlar-frontend:31000
            - --name=$(POD_NAME)
            - --host-label=$(NODE_NAME)
            - --advertise=$(POD_IP)
            # A frontend that has no other group yet keeps this one so long.
            - --drain-timeout=3600
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: POD_IP
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            - name: SGLANG_KEVLAR_CLUSTER_KEY
              valueFrom: {secretKeyRef: {name: kevlar-cluster, key: key}}
          readinessProbe:
            exec:
              # By a shell: $(POD_NAME) is for args only, and would arrive as it stands here.
              command:
                - sh
                - -c
                - >-
                  exec python -m sglang_kevlar.cluster.serving --name="$POD_NAME"
                  --frontend=http://kevlar-frontend:30000
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 3
          resources:
            # Memory: what loading takes, and /dev/shm. Replicated KV takes up to a quarter of what is free.
            requests: {cpu: "8", memory: 64Gi}
            # For a part of a GPU (MIG) the name is such as nvidia.com/mig-3g.40gb. Some clusters need
            # `runtimeClassName: nvidia` for the pod.
            limits: {memory: 64Gi, nvidia.com/gpu: "1"}
          volumeMounts:
            - {name: models, mountPath: /models, readOnly: true}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: models
          persistentVolumeClaim: {claimName: kevlar-models, readOnly: true}
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: 8Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kevlar-group
  labels: {app: kevlar}
spec:
  maxUnavailable: 1
  # By default a pod that is not ready is evicted only while enough others are: `kubectl drain` would hang while no group
  # serves.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: kevlar, role: group}
---
# Groups talk to each other (the shadow) and to frontends, and nobody else needs to talk to them.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kevlar-group
  labels: {app: kevlar}
spec:
  podSelector:
    matchLabels: {app: kevlar, role: group}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: kevlar, role: group}
