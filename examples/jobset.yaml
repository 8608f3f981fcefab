# Trains a Python script on four pods that Kueue admits together. The Job is that of kubernetes.yaml,
# which explains its fields. Set the queue, the image, the URL and the region, then:
#   kubectl create secret generic elastic --from-literal=ELASTIC_TOKEN="$(openssl rand -hex 20)"
#   kubectl create configmap elastic --from-file=train.py
#   kubectl apply -f examples/jobset.yaml
# Kueue evicts a job that lacks a pod for 30 minutes, although it trains on three, unless the
# cluster's configuration has waitForPodsReady.recoveryTimeout: 0s.
# The script sets its own precision: use bfloat16. If it shards its model, add
# --parallelism.sharding=auto. On a slow network, add --training.mixed_precision_reduce=bfloat16.
apiVersion: jobset.x-k8s.io/v1alpha2
kind: JobSet
metadata:
  name: elastic
  labels:
    kueue.x-k8s.io/queue-name: my-queue
spec:
  # The pods find each other in the bucket.
  network: { enableDNSHostnames: false }
  # There is no failurePolicy: the Job replaces single pods, and fails only if a restart cannot help.
  replicatedJobs:
    - name: node
      replicas: 1
      template:
        spec:
          # Kueue reserves quota for this number, not for `completions`.
          parallelism: 4
          completionMode: Indexed
          completions: 100000
          successPolicy:
            rules:
              - succeededCount: 1
          backoffLimitPerIndex: 5
          podReplacementPolicy: Failed
          podFailurePolicy:
            rules:
              - action: FailIndex
                onPodConditions:
                  - type: DisruptionTarget
                    status: "True"
              - action: FailIndex
                onExitCodes: { operator: In, values: [75, 76] }
              - action: FailJob
                onExitCodes: { operator: In, values: [2, 3, 130] }
          template:
            spec:
              restartPolicy: Never
              # Set your zone. Clouds bill the traffic between zones.
              nodeSelector: { topology.kubernetes.io/zone: us-east-1a }
              terminationGracePeriodSeconds: 600
              containers:
                - name: elastic
                  image: registry.example.com/elastic
                  args:
                    - run
                    - /config/train.py
                    - --nodes=3:4
                    - --elastic.device=cuda
                    - --node-id=$(NODE_NAME)
                    - --listen=$(POD_IP):29400
                    - --dump-folder=/outputs
                    - --checkpoint.folder=s3://my-bucket/my-run
                    - --elastic.preemption_notice=file:/outputs/notice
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
                    limits: { nvidia.com/gpu: 8 }
                  volumeMounts:
                    - { name: config, mountPath: /config }
                    - { name: outputs, mountPath: /outputs }
                    - { name: shm, mountPath: /dev/shm }
              volumes:
                - { name: config, configMap: { name: elastic } }
                - { name: outputs, emptyDir: {} }
                - { name: shm, emptyDir: { medium: Memory } }
