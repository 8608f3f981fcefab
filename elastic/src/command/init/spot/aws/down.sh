#!/bin/bash
# Saves the job, and removes everything except the bucket and its contents.
set -e
export AWS_REGION=@@region@@ AWS_DEFAULT_REGION=@@region@@
active_nodes() {
    aws autoscaling describe-auto-scaling-groups --auto-scaling-group-names @@name@@ \
        --query 'AutoScalingGroups[?DesiredCapacity > `0`].DesiredCapacity' --output text
}
@@save@@
aws cloudformation delete-stack --stack-name @@name@@
aws cloudformation wait stack-delete-complete --stack-name @@name@@
echo "The fleet is removed."
