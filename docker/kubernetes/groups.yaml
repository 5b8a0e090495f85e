# Worker groups: one pod for each model replica. They join all frontends.
# Generated from docker/helm by scripts/render_manifests.py. See docs/guides/kubernetes.md.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: kevlar-group
  labels: {app: kevlar, role: group}
spec:
  replicas: 2
  strategy:
    type: RollingUpdate
    # With free GPUs for one more group, 0 and 1 keep the full capacity.
    rollingUpdate: {maxUnavailable: 1, maxSurge: 0}
  # A large model takes longer to load than the default of 600 s.
  progressDeadlineSeconds: 3600
  selector:
    matchLabels: {app: kevlar, role: group}
  template:
    metadata:
      labels: {app: kevlar, role: group}
    spec:
      # A Service named sglang would set SGLANG_PORT to a URL.
      enableServiceLinks: false
      # The image runs as any uid.
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          # Preferred: two pods on one node are better than one pod.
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
      # --drain-timeout, and time to exit. Usually the requests migrate, and the group exits, within seconds.
      terminationGracePeriodSeconds: 3640
      containers:
        - name: group
          image: sglang-kevlar:0.6.0-sglang1.0
          # So that `kubectl describe pod` shows why the container exited.
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
          command: [python, -m, sglang_kevlar.launch_worker_group]
          args:
            - --join=kevlar-frontend:31000
            - --name=$(POD_NAME)
            - --host-label=$(NODE_NAME)
            - --advertise=$(POD_IP)
            # How long the group keeps serving a frontend that has no other group.
            - --drain-timeout=3600
            # A pod that sees no GPU fails, instead of serving on the CPU.
            - --device=cuda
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
              # Through a shell, because the kubelet does not expand $(POD_NAME) here.
              command:
                - sh
                - -c
                - >-
                  exec python -m sglang_kevlar.cluster.serving --name="$POD_NAME"
                  --frontend=http://kevlar-frontend:30000
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 3
          # Memory: what loading takes, and /dev/shm. Replicated KV takes up to half of the limit.
          # A part of a GPU (MIG) has a name such as nvidia.com/mig-3g.40gb. Some clusters need
          # `runtimeClassName: nvidia` for the pod.
          resources:
            limits:
              memory: 64Gi
              nvidia.com/gpu: "1"
            requests:
              cpu: "8"
              memory: 64Gi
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
  # Otherwise `kubectl drain` would hang while too few pods are ready.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: kevlar, role: group}
---
# Only groups connect to groups, for KV cache replication.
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
