# Frontends: HTTP for clients, and where worker groups join. Two, so that one may go; each needs CPU and no GPU.
# docs/guides/kubernetes.md says more.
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
# Gives each frontend the name under which groups join it, also before it is ready: it is ready when a group has joined.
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
  # One by one the second would wait for the first to be ready, and the first waits for a group.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: kevlar, role: frontend}
  template:
    metadata:
      labels: {app: kevlar, role: frontend}
    spec:
      enableServiceLinks: false
      # The image's own user. Any other number does, too.
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        seccompProfile: {type: RuntimeDefault}
      # preStop, --drain-timeout, and some to end.
      terminationGracePeriodSeconds: 3630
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
      # Give them a priorityClassName, and groups a lower one: any pod with a higher priority may push these away.
      tolerations:
        - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
      containers:
        - name: frontend
          image: sglang-kevlar:0.2.0-sglang1.0
          # So `kubectl describe pod` says why it has ended.
          terminationMessagePolicy: FallbackToLogsOnError
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          command: [python, -m, sglang_kevlar.launch_server]
          args:
            - --model-path=/models/model
            - --host=0.0.0.0
            - --port=30000
            - --worker-groups=0
            - --listen=0.0.0.0:31000
            # They go on with each other's requests. The Service's name stands for all of them, as many as there are.
            - --frontend-name=$(POD_NAME)
            - --peers=kevlar-frontend:31000
            - --host-label=$(NODE_NAME)
            # A connection cannot move to another pod, so answers end here, whatever they take.
            - --drain-timeout=3600
            - --enable-metrics
          env:
            - name: NODE_NAME
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: SGLANG_KEVLAR_CLUSTER_KEY
              valueFrom: {secretKeyRef: {name: kevlar-cluster, key: key}}
            # For drains, restarts and other weights. Without it whoever reaches the port may do that.
            - name: SGLANG_KEVLAR_ADMIN_API_KEY
              valueFrom: {secretKeyRef: {name: kevlar-cluster, key: admin-key, optional: true}}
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
              # Until no Service sends here any more. Then SIGTERM: it ends with its last answer.
              exec: {command: [sleep, "10"]}
          resources:
            requests: {cpu: "4", memory: 8Gi}
            limits: {memory: 8Gi}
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
  # By default a pod that is not ready is evicted only while enough others are: `kubectl drain` would hang while all
  # frontends wait for a group.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels: {app: kevlar, role: frontend}
