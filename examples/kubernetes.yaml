# Trains on four pods that share only a bucket. Needs Kubernetes 1.33. Set the image,
# the URLs and the region, then:
#   kubectl create secret generic elastic --from-literal=ELASTIC_TOKEN="$(openssl rand -hex 20)"
#   kubectl create configmap elastic --from-file=job.toml
#   kubectl apply -f examples/kubernetes.yaml
# Give the pods access to the bucket with a service account, or add its variables to the secret.
apiVersion: batch/v1
kind: Job
metadata:
  name: elastic
spec:
  parallelism: 4
  # A Job delays the replacement of failed pods, by up to ten minutes, even if it ignores their
  # failure. Only an unused index starts at once. So a preempted pod gives up its index, and
  # `completions` is the supply of indexes for the whole run.
  completionMode: Indexed
  completions: 100000
  # A pod exits with 0 only when training has finished.
  successPolicy:
    rules:
      - succeededCount: 1
  # A pod that crashed, or whose machine is unfit (77), is replaced after 10 s to 160 s.
  backoffLimitPerIndex: 5
  podReplacementPolicy: Failed
  podFailurePolicy:
    rules:
      # Preempted or evicted, whatever the exit code.
      - action: FailIndex
        onPodConditions:
          - type: DisruptionTarget
            status: "True"
      # Left or fenced: its replacement joins.
      - action: FailIndex
        onExitCodes: { operator: In, values: [75, 76] }
      # Invalid configuration, a failure that would repeat, or `elastic stop`.
      - action: FailJob
        onExitCodes: { operator: In, values: [2, 3, 130] }
  template:
    spec:
      restartPolicy: Never
      # Set your zone. Clouds bill the traffic between zones.
      nodeSelector: { topology.kubernetes.io/zone: us-east-1a }
      # Allow for a step and a whole save, and for the export at the end.
      terminationGracePeriodSeconds: 600
      containers:
        - name: elastic
          image: registry.example.com/elastic
          args:
            - run
            - /config/job.toml
            - --nodes=3:4
            - --elastic.device=cuda
            - --training.mixed_precision_reduce=bfloat16
            # A quarantine then applies to the machine. Run one pod on each.
            - --node-id=$(NODE_NAME)
            - --listen=$(POD_IP):29400
            - --dump-folder=/outputs
            - --checkpoint.folder=s3://my-bucket/my-run
            - --training.dataset_path=s3://my-bucket/my-data
            # On spot machines, the cluster must drain a node on the cloud's notice, as Karpenter can.
            - --elastic.preemption_notice=file:/outputs/notice
          # Kubernetes also deletes pods without DisruptionTarget, as when it suspends the Job. After
          # this notice they exit with 75, and not with the 130 of `elastic stop`.
          lifecycle:
            preStop:
              exec: { command: [sh, -c, "touch /outputs/notice && sleep 3"] }
          env:
            - { name: AWS_REGION, value: us-east-1 }
            - name: NODE_NAME
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
            - name: POD_IP
              valueFrom: { fieldRef: { fieldPath: status.podIP } }
          envFrom:
            - secretRef: { name: elastic }
          # NCCL needs it for NUMA-aware host memory. The baseline Pod Security Standard forbids it.
          securityContext: { capabilities: { add: [SYS_NICE] } }
          resources:
            # Add your cluster's RDMA devices, or NCCL uses TCP.
            # See docs/reference/clusters.md#rdma.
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
