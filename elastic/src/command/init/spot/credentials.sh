# elastic reads no SSO or role profile, but the AWS CLI can turn one into keys.
elastic() (
    keys=$(aws configure export-credentials --format env 2>/dev/null) && eval "$keys"
    exec elastic "$@"
)
