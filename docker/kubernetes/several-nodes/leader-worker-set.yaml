# One model over two nodes, by SGLang's own flags, as a LeaderWorkerSet (https://lws.sigs.k8s.io has to be installed).
# The first pod of each replica has the frontend. docs/guides/multi-host.md says more.
apiVersion: leaderworkerset.x-k8s.io/v1
kind: LeaderWorkerSet
metadata:
  name: kevlar-nodes
  labels: {app: kevlar-nodes}
spec:
  replicas: 1
  leaderWorkerTemplate:
    size: 2
    # A lost pod is replaced alone. Requests wait in the first pod, and are lost only with that pod.
    restartPolicy: None
    workerTemplate:
      metadata:
        labels: {app: kevlar-nodes}
      spec:
        enableServiceLinks: false
        tolerations:
          - {key: nvidia.com/gpu, operator: Exists, effect: NoSchedule}
          - {key: node.kubernetes.io/unreachable, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
          - {key: node.kubernetes.io/not-ready, operator: Exists, effect: NoExecute, tolerationSeconds: 30}
        securityContext:
          runAsNonRoot: true
          runAsUser: 1000
          seccompProfile: {type: RuntimeDefault}
        # --drain-timeout, and time to exit.
        terminationGracePeriodSeconds: 120
        containers:
          - name: node
            image: sglang-kevlar:0.6.0-sglang1.0
            securityContext:
              allowPrivilegeEscalation: false
              capabilities: {drop: [ALL]}
            command: [python, -m, sglang_kevlar.launch_server]
            args:
              - --model-path=/models/model
              - --tp-size=16
              - --host=0.0.0.0
              - --port=30000
              - --drain-timeout=60
              - --nnodes=$(LWS_GROUP_SIZE)
              - --node-rank=$(LWS_WORKER_INDEX)
              - --dist-init-addr=$(LWS_LEADER_ADDRESS):20000
            env:
              - name: SGLANG_KEVLAR_CLUSTER_KEY
                valueFrom: {secretKeyRef: {name: kevlar-cluster, key: key}}
              - name: SGLANG_KEVLAR_ADMIN_API_KEY
                valueFrom: {secretKeyRef: {name: kevlar-cluster, key: admin-key}}
            resources:
              requests: {cpu: "32", memory: 512Gi}
              limits: {memory: 512Gi, nvidia.com/gpu: "8"}
            volumeMounts:
              - {name: models, mountPath: /models, readOnly: true}
              - {name: shm, mountPath: /dev/shm}
        volumes:
          - name: models
            persistentVolumeClaim: {claimName: kevlar-models, readOnly: true}
          - name: shm
            emptyDir: {medium: Memory, sizeLimit: 32Gi}
---
# Clients talk to the first pod of a replica.
apiVersion: v1
kind: Service
metadata:
  name: kevlar-nodes
  labels: {app: kevlar-nodes}
spec:
  selector: {app: kevlar-nodes, leaderworkerset.sigs.k8s.io/worker-index: "0"}
  ports:
    - {name: http, port: 30000, targetPort: 30000}
---
# Ranks of one group speak with pickles and without keys, so only they may reach each other.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: kevlar-nodes
  labels: {app: kevlar-nodes}
spec:
  podSelector:
    matchLabels: {app: kevlar-nodes}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app: kevlar-nodes}
    - ports:
        - {port: 30000}
