# Three servers that cover for each other. See Kustomization.
# Generated from docker/helm by scripts/render_manifests.py. See docs/guides/kubernetes.md.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: llm
  labels: {app: llm}
spec:
  replicas: 3
  strategy:
    type: RollingUpdate
    # With free GPUs for one more group, 0 and 1 keep the full capacity.
    rollingUpdate: {maxUnavailable: 0, maxSurge: 1}
  # A large model takes longer to load than the default of 600 s.
  progressDeadlineSeconds: 3600
  selector:
    matchLabels: {app: llm}
  template:
    metadata:
      labels: {app: llm}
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
                  matchLabels: {app: llm}
        # A pod's KV holder is in its own zone, so the pods gather in one. The lower weight keeps them on separate
        # nodes. To survive the loss of a zone, spread them instead, with two or more in each zone.
        podAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 60
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels: {app: llm}
      tolerations:
        - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
      # --drain-timeout, and time to exit. Usually the requests migrate, and the group exits, within seconds.
      terminationGracePeriodSeconds: 3640
      containers:
        - name: sglang
          image: sglang-kevlar:0.6.0-sglang1.0
          # So that `kubectl describe pod` shows why the container exited.
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
          command: [python, -m, sglang_kevlar.launch_server]
          args:
            - --model-path=/models/model
            - --host=0.0.0.0
            - --port=30000
            - --worker-groups=1
            - --siblings=llm-siblings:30000
            - --enable-metrics
            # How long a deleted pod keeps serving the responses that no other pod takes.
            - --drain-timeout=3600
            # A pod that sees no GPU fails, instead of serving on the CPU.
            - --device=cuda
          env:
            - name: SGLANG_KEVLAR_HOST_LABEL
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            # Pods have this label from Kubernetes 1.35 on.
            - name: SGLANG_KEVLAR_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            - name: SGLANG_KEVLAR_ADMIN_API_KEY
              valueFrom: {secretKeyRef: {name: kevlar-cluster, key: admin-key}}
            - name: SGLANG_KEVLAR_CLUSTER_KEY
              valueFrom: {secretKeyRef: {name: kevlar-cluster, key: key}}
            - name: SGLANG_KEVLAR_API_KEY
              valueFrom: {secretKeyRef: {name: kevlar-cluster, key: api-key}}
          ports:
            - {name: http, containerPort: 30000}
          startupProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 720
          readinessProbe:
            httpGet: {path: /ready, port: http}
            periodSeconds: 5
            timeoutSeconds: 10
            failureThreshold: 2
          # It passes while the replica restarts. SGLang's own server (--stock) lacks this route, and needs /health.
          livenessProbe:
            httpGet: {path: /ready/frontend, port: http}
            periodSeconds: 10
            timeoutSeconds: 30
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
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
# The pods find each other under this name. It is not for clients, who would lose their connection with the pod.
apiVersion: v1
kind: Service
metadata:
  name: llm-siblings
  labels: {app: llm}
spec:
  clusterIP: None
  selector: {app: llm}
  ports:
    # Routers and siblings connect to a pod's address, which Istio matches only on a TCP port.
    - {name: http, port: 30000, appProtocol: tcp}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: llm
  labels: {app: llm}
spec:
  maxUnavailable: 1
  # Otherwise `kubectl drain` would hang while too few pods are ready.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: llm}
---
# Only groups connect to groups, for KV cache replication.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: llm
  labels: {app: llm}
spec:
  podSelector:
    matchLabels: {app: llm}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: llm}
    # For the routers, and for Prometheus.
    - ports:
        - {port: 30000}
