#!/bin/bash
# cloud-init runs this once, as root, without HOME. CloudFormation fills in the names in braces.
[ -n "$HOME" ] || export HOME=/root
if mountpoint -q /opt/dlami/nvme; then HOME=/opt/dlami/nvme; fi
cd
export AWS_REGION=${AWS::Region} AWS_DEFAULT_REGION=${AWS::Region} AWS_MAX_ATTEMPTS=10
export ELASTIC_NODE_ID=$(cloud-init query v1.instance_id)
fleet=@@fleet@@
# A rebooted machine would be idle, and an upgrade could replace the driver under the job.
echo '@reboot /sbin/shutdown -h now' | crontab -
systemctl stop apt-daily-upgrade.timer
ulimit -l unlimited

secret() {
    aws secretsmanager get-secret-value --secret-id "$1" --query SecretString --output text
}
install_packages() {
    apt-get update && NEEDRESTART_SUSPEND=1 apt-get -o DPkg::Lock::Timeout=300 install -y "$@"
}
upload_log() {
    tail -c 1M node.log | aws s3 cp - "$fleet/logs/$ELASTIC_NODE_ID.log"
    # What a library prints in a worker is only in that worker's log. Logs are rotated at 32 MiB.
    [ ! -d outputs/nodes ] || aws s3 sync --only-show-errors outputs/nodes "$fleet/logs" \
        --exclude '*' --include '*.log' --include '*/events.jsonl'
}
upload_output() { aws s3 cp --recursive --only-show-errors job "$fleet/output"; }
while sleep 60; do upload_log; done &
(
    set -e
    aws s3 cp --recursive --only-show-errors "$fleet/launches/${Launch}" .
    mkdir job
    tar --extract --touch --file job.tar --directory job
    if ! python3 -m venv venv; then
        install_packages python3-venv
        python3 -m venv venv
    fi
    # Triton compiles a C module for Python. A script that never calls Triton can do without.
    if @@uses_triton@@ && ! { command -v gcc && ls /usr/include/python3*/Python.h; }; then
        install_packages gcc python3-dev || true
    fi
    # The engine compiles a library if the wheel has none for this torch.
    if @@uses_engine@@ && ! command -v c++; then install_packages g++ || true; fi
    # up.sh writes this marker after the secrets.
    for _ in $(seq 60); do
        aws s3 ls "$fleet/launches/${Launch}/ready" && break
        sleep 10
    done
    variables=$(secret ${Variables})
    eval "$variables"
    token=$(secret ${Token})
    ELASTIC_TOKEN=$token bash run.sh
    [ -n "$(find job -type f)" ] || exit 0
    upload_output || { sleep 60; upload_output; }
    echo true | aws s3 cp - "$fleet/exits/output-${Launch}"
) >node.log 2>&1
code=$?
kill $!
# EC2's console shows this, even if the bucket cannot be reached.
tail -n 50 node.log
upload_log
# The scaler then releases this machine. After a shutdown, the group would always replace it.
echo $code | aws s3 cp - "$fleet/exits/$ELASTIC_NODE_ID"
shutdown -h +5
