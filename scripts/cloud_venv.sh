#!/usr/bin/env bash
# Makes the Python environment that checks the files of `elastic init --spot`, which only campaigns
# use. It is separate because SkyPilot and the AWS CLI pin many packages.
#
#   ELASTIC_TEST_TOOLS   it goes into the folder `cloud` there
#   ELASTIC_TEST_PYTHON  the environment of venv.sh, whose pip it uses
set -euo pipefail

venv=$ELASTIC_TEST_TOOLS/cloud
[ -x "$venv/bin/python" ] || "$ELASTIC_TEST_PYTHON" -m venv --without-pip "$venv"
"$ELASTIC_TEST_PYTHON" -m pip --python "$venv/bin/python" install --quiet --no-compile \
    'moto[server]==5.2.7' awscli==1.46.3 cfn-lint==1.64.0 skypilot==0.14.3 hatchling patchelf
