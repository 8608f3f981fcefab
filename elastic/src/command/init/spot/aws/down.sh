#!/bin/bash
# Saves the job, and removes everything except the bucket and its contents.
set -e
export AWS_REGION=@@region@@ AWS_DEFAULT_REGION=@@region@@
hash elastic
elastic stop --wait --hold --checkpoint-folder @@checkpoints@@ || echo "removing the fleet anyway"
aws cloudformation delete-stack --stack-name @@name@@
aws cloudformation wait stack-delete-complete --stack-name @@name@@
echo "The fleet is removed."
