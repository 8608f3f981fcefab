#!/bin/bash
# Starts the fleet, or restarts it through a checkpoint. Arguments set the parameters of stack.yaml,
# as in `Zone=us-east-1b MaxNodeHours=500`. The file `parameters` keeps them for later runs.
set -e
export AWS_REGION=@@region@@ AWS_DEFAULT_REGION=@@region@@
# The AWS CLI would ignore a misspelled parameter.
for argument; do
    case $argument in
    Zone=* | MaxNodeHours=* | MaxStallMinutes=*) ;;
    *) echo "$argument: expected Zone=, MaxNodeHours= or MaxStallMinutes=" >&2; exit 2 ;;
    esac
done
@@pack@@
region=$(aws s3api get-bucket-location --bucket @@bucket@@ --output text)
region=${region/None/us-east-1}
if [ "${region/EU/eu-west-1}" != "$AWS_REGION" ]; then
    echo "the bucket is in $region, but the fleet is in $AWS_REGION: choose another --zone" >&2
    exit 2
fi
for url in @@inputs@@; do
    aws s3 ls "$url" >/dev/null || { echo "cannot find $url, which the nodes need" >&2; exit 2; }
done
declare Zone=@@zone@@ MaxNodeHours=@@max_node_hours@@ MaxStallMinutes=@@max_stall_minutes@@
[ ! -f parameters ] || . ./parameters
[ $# = 0 ] || declare "$@"
# Without the permission to ask, the check passes.
zones=$(aws ec2 describe-instance-type-offerings --location-type availability-zone \
    --filters Name=instance-type,Values=@@instance_type@@ \
    --query 'sort(InstanceTypeOfferings[].Location)' --output text) || zones=$Zone
if ! grep -qwF -- "$Zone" <<<"$zones"; then
    echo "$Zone has no @@instance_type@@: add Zone= with one of these:" ${zones:-none in $AWS_REGION} >&2
    exit 2
fi
parameters=("Zone=$Zone" "MaxNodeHours=$MaxNodeHours" "MaxStallMinutes=$MaxStallMinutes")
echo "Deploying with ${parameters[*]}. If this is interrupted, run it again."
launch=$(date -u +%Y%m%dT%H%M%S)
aws s3 cp --recursive --only-show-errors "$upload" @@fleet@@/"launches/$launch"
aws cloudformation deploy --stack-name @@name@@ --template-file stack.yaml \
    --capabilities CAPABILITY_IAM --parameter-overrides "Launch=$launch" "${parameters[@]}"
printf '%q\n' "${parameters[@]}" >parameters
for name in AWS_REGION "${secrets[@]}"; do
    printf 'export %s=%q\n' "$name" "${!name}"
done >"$upload/env"
aws secretsmanager put-secret-value --secret-id @@name@@-env \
    --secret-string "file://$upload/env" >/dev/null
# The scaler starts this launch only now that its secrets exist.
echo true | aws s3 cp - @@fleet@@/"launches/$launch/ready"
echo "The fleet is deployed. Its state.json and logs will be in" @@fleet@@
