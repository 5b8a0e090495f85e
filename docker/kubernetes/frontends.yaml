# Frontends serve HTTP to clients, and worker groups join them. They need no GPU.
# Generated from docker/helm by scripts/render_manifests.py. See docs/guides/kubernetes.md.
apiVersion: v1
kind: Service
metadata:
  name: kevlar
  labels: {app: kevlar}
spec:
  selector: {app: kevlar, role: frontend}
  ports:
    - {name: http, port: 30000, targetPort: http}
---
# Groups join the frontends under this name. It includes pods that are not ready, which wait for their first group.
apiVersion: v1
kind: Service
metadata:
  name: kevlar-frontend
  labels: {app: kevlar, role: frontend}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: kevlar, role: frontend}
  ports:
    - {name: http, port: 30000, targetPort: http}
    - {name: cluster, port: 31000, targetPort: cluster}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: kevlar-frontend
  labels: {app: kevlar, role: frontend}
spec:
  serviceName: kevlar-frontend
  replicas: 2
  # Otherwise the second frontend would wait for the first to be ready, and the first waits for a group.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: kevlar, role: frontend}
  template:
    metadata:
      labels: {app: kevlar, role: frontend}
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
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {app: kevlar, role: frontend}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {app: kevlar, role: frontend}
      # Give frontends a priorityClassName, and groups a lower one: any pod with a higher priority may preempt these.
      tolerations:
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
      # preStop, --drain-timeout, and time to exit.
      terminationGracePeriodSeconds: 3630
      containers:
        - name: frontend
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
            - --worker-groups=0
            - --listen=0.0.0.0:31000
            # Frontends resume each other's streams. The Service's name resolves to all of them.
            - --frontend-name=$(POD_NAME)
            - --peers=kevlar-frontend:31000
            - --host-label=$(NODE_NAME)
            # A connection cannot move to another pod, so its response has to finish here.
            - --drain-timeout=3600
            - --enable-metrics
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: SGLANG_KEVLAR_CLUSTER_KEY
              valueFrom: {secretKeyRef: {name: kevlar-cluster, key: key}}
            # For admin routes, such as drains. Without it, clients could abort requests and flush caches.
            - name: SGLANG_KEVLAR_ADMIN_API_KEY
              valueFrom: {secretKeyRef: {name: kevlar-cluster, key: admin-key}}
          ports:
            - {name: http, containerPort: 30000}
            - {name: cluster, containerPort: 31000}
          # Not /ready: while no group serves, the Service would have no frontend, and clients no connection.
          readinessProbe:
            httpGet: {path: /ready/frontend, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
            failureThreshold: 3
          lifecycle:
            preStop:
              # Wait until no Service routes here. After SIGTERM the process exits with its last response.
              exec: {command: [sleep, "10"]}
          resources:
            limits:
              memory: 8Gi
            requests:
              cpu: "4"
              memory: 8Gi
          volumeMounts:
            - {name: models, mountPath: /models, readOnly: true}
            - {name: shm, mountPath: /dev/shm}
      volumes:
        - name: models
          persistentVolumeClaim: {claimName: kevlar-models, readOnly: true}
        - name: shm
          emptyDir: {medium: Memory, sizeLimit: 1Gi}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: kevlar-frontend
  labels: {app: kevlar}
spec:
  maxUnavailable: 1
  # Otherwise `kubectl drain` would hang while too few pods are ready.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: kevlar, role: frontend}
