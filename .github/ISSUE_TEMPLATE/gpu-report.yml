name: A run on real GPUs
description: Report a failure, or what your machines measured. Both replace our estimates.
body:
  - type: textarea
    id: outcome
    attributes:
      label: What happened
      description: Your command, what you expected, and the console's last lines. Leave out tokens and keys.
    validations:
      required: true
  - type: input
    id: machines
    attributes:
      label: Machines
      description: The provider, the instance type, the number of nodes, and their network.
  - type: textarea
    id: doctor
    attributes:
      label: The cluster test
      description: >-
        Run `elastic doctor --cluster --min-nodes N` on each node, or `elastic doctor --cluster --standalone 1` on one machine.
        Paste `outputs/doctor-report.txt`, which has the kernels' verdicts and NCCL's times.
      render: text
  - type: textarea
    id: times
    attributes:
      label: NCCL's times in your job
      description: The output of `elastic events --json --dump-folder FOLDER | grep nccl_connected`, with your job's output folder.
      render: text
  - type: textarea
    id: files
    attributes:
      label: Files
      description: After a failure, attach `outputs/doctor-report.json` and the logs in `FOLDER/nodes/NODE` of a node that failed.
