# The routers of ../router in token mode, which needs the workers' SGLang release: kubectl apply -k FOLDER
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [../router]
patches:
  - patch: |
      apiVersion: apps/v1
      kind: Deployment
      metadata:
        name: kevlar-router
      spec:
        template:
          spec:
            containers:
              - name: router
                image: sglang-kevlar:0.6.0-sglang1.0
                # SGLang writes caches and sockets.
                securityContext: {readOnlyRootFilesystem: false}
                # SGLang takes a while to load, and the launcher replaces a frontend that hangs.
                livenessProbe: null
                resources:
                  requests: {cpu: "2", memory: 4Gi}
                  limits: {memory: 4Gi}
                # The router reads the tokenizer from the workers' model path. If that is no name on the Hugging Face
                # hub, mount it at the same path, or add --tokenizer-path. Without it requests are relayed.
                volumeMounts:
                  - {name: shm, mountPath: /dev/shm}
            volumes:
              - name: shm
                emptyDir: {medium: Memory, sizeLimit: 1Gi}
