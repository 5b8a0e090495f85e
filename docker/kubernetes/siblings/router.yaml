# Two routers in front of the servers of pods.yaml. See Kustomization.
# Generated from docker/helm by scripts/render_manifests.py. See docs/guides/kubernetes.md.
apiVersion: v1
kind: ServiceAccount
metadata:
  name: kevlar-router
  labels: {app: kevlar-router}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: kevlar-router
  labels: {app: kevlar-router}
rules:
  - {apiGroups: [""], resources: [pods], verbs: [get, list, watch]}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: kevlar-router
  labels: {app: kevlar-router}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: kevlar-router}
subjects:
  - {kind: ServiceAccount, name: kevlar-router}
---
apiVersion: v1
kind: Service
metadata:
  name: kevlar-router
  labels: {app: kevlar-router}
spec:
  selector: {app: kevlar-router}
  ports:
    - {name: http, port: 30000, targetPort: http}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: kevlar-router
  labels: {app: kevlar-router}
spec:
  replicas: 2
  selector:
    matchLabels: {app: kevlar-router}
  template:
    metadata:
      labels: {app: kevlar-router}
    spec:
      # A Service named sglang would set SGLANG_PORT to a URL.
      enableServiceLinks: false
      serviceAccountName: kevlar-router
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
            - weight: 1
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {app: kevlar-router}
      # preStop, --drain-timeout, and time to exit.
      terminationGracePeriodSeconds: 3630
      containers:
        - name: router
          image: sglang-kevlar:0.6.0-router
          # So that `kubectl describe pod` shows why the container exited.
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop:
              - ALL
            readOnlyRootFilesystem: true
          command: [python, -m, sglang_kevlar.launch_router]
          args:
            - --host=0.0.0.0
            - --port=30000
            - --service-discovery
            - --selector=app=llm
            - --service-discovery-port=30000
            - --service-discovery-namespace=$(NAMESPACE)
            # A connection cannot move to another pod, so its response has to finish here.
            - --drain-timeout=3600
            - --enable-metrics
          env:
            - name: NAMESPACE
              valueFrom: {fieldRef: {fieldPath: metadata.namespace}}
            # For admin routes, such as adding a worker. Without it, clients could abort requests and flush caches.
            - name: SGLANG_KEVLAR_ADMIN_API_KEY
              valueFrom: {secretKeyRef: {name: kevlar-cluster, key: admin-key}}
            - name: SGLANG_KEVLAR_WORKER_ADMIN_API_KEY
              valueFrom: {secretKeyRef: {name: kevlar-cluster, key: admin-key}}
            - name: SGLANG_KEVLAR_API_KEY
              valueFrom: {secretKeyRef: {name: kevlar-cluster, key: api-key}}
          ports:
            - {name: http, containerPort: 30000}
          # The probes ignore the workers: while none serves, requests wait in the router.
          readinessProbe:
            httpGet: {path: /liveness, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          # Nothing else restarts a router in relay mode that hangs.
          livenessProbe:
            httpGet: {path: /liveness, port: http}
            periodSeconds: 10
            timeoutSeconds: 10
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          lifecycle:
            preStop:
              # Wait until no Service routes here. After SIGTERM the process exits with its last response.
              exec: {command: [sleep, "10"]}
          resources:
            # The router uses one core at most. It keeps each request's body until the response ends, and refuses
            # bodies that the limit cannot hold. Raise the limit if many requests have large images or long prompts.
            requests: {cpu: "1", memory: 256Mi}
            limits: {memory: 1Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kevlar-router
  labels: {app: kevlar-router}
spec:
  maxUnavailable: 1
  # Otherwise `kubectl drain` would hang while too few pods are ready.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: kevlar-router}
