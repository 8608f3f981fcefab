# Trains on four pods that share only a bucket. Set the image and the URLs, then:
#   kubectl create secret generic elastic --from-literal=ELASTIC_TOKEN="$(openssl rand -hex 20)"
#   kubectl create configmap elastic --from-file=job.toml
#   kubectl apply -f examples/kubernetes.yaml
# Give the pods access to the bucket with a service account, or add its variables to the secret.
apiVersion: batch/v1
kind: Job
metadata:
  name: elastic
spec:
  # A pod's host name, elastic-INDEX, is its node ID.
  completionMode: Indexed
  completions: 4
  parallelism: 4
  # Other failures, such as crashes, over the whole run.
  backoffLimit: 100
  podReplacementPolicy: Failed
  podFailurePolicy:
    rules:
      # Preempted or evicted.
      - action: Ignore
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
      # Left or fenced: its replacement joins.
      - action: Ignore
        onExitCodes: { operator: In, values: [75, 76] }
      # Invalid configuration, a failure that would repeat, or `elastic stop`.
      - action: FailJob
        onExitCodes: { operator: In, values: [2, 3, 130] }
  template:
    spec:
      restartPolicy: Never
      # Allow for a step and a whole save.
      terminationGracePeriodSeconds: 600
      containers:
        - name: elastic
          image: registry.example.com/elastic
          args:
            - run
            - /config/job.toml
            - --nodes=3:4
            - --nproc-per-node=8
            - --listen=$(POD_IP):29400
            - --dump-folder=/outputs
            - --checkpoint.folder=s3://my-bucket/my-run
            - --training.dataset_path=s3://my-bucket/my-data
          env:
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
          envFrom:
            - secretRef: { name: elastic }
          resources:
            limits: { nvidia.com/gpu: 8 }
          volumeMounts:
            - { name: config, mountPath: /config }
            - { name: outputs, mountPath: /outputs }
            - { name: shm, mountPath: /dev/shm }
      volumes:
        - { name: config, configMap: { name: elastic } }
        - { name: outputs, emptyDir: {} }
        # NCCL needs more than the default 64 MB.
        - { name: shm, emptyDir: { medium: Memory } }
