"""mock_aws.py PORT: moto, with the parts of CloudFormation and IAM that it lacks.

An access key that names a role of the stack gets only that role's permissions.
"""

import json
import logging
import re
import secrets
import sys
import threading
from fnmatch import fnmatchcase
from inspect import signature
from io import BytesIO
from xml.etree import ElementTree

from moto.autoscaling.models import FakeAutoScalingGroup, InstanceState, autoscaling_backends
from moto.awslambda.models import LambdaFunction
from moto.cloudformation import parsing
from moto.cloudformation.models import cloudformation_backends
from moto.core.common_models import CloudFormationModel
from moto.ec2.models.route_tables import RouteTable
from moto.ec2.models.subnets import Subnet
from moto.moto_server.werkzeug_app import DomainDispatcherApplication, create_backend_app
from moto.secretsmanager.models import secretsmanager_backends
from werkzeug import Request, Response
from werkzeug.serving import make_server

ACCOUNT, REGION = "123456789012", "us-east-1"


class Secret(CloudFormationModel):
    # moto takes the service from this name.
    __module__ = "moto.secretsmanager"

    @staticmethod
    def cloudformation_type():
        return "AWS::SecretsManager::Secret"

    @staticmethod
    def cloudformation_name_type():
        return "Name"

    @classmethod
    def create_from_cloudformation_json(cls, name, resource, *_, **__):
        rule = resource["Properties"].get("GenerateSecretString")
        value = secrets.token_hex(rule["PasswordLength"] // 2) if rule else None
        create = secretsmanager_backends[ACCOUNT][REGION].create_secret
        arguments = dict.fromkeys(signature(create).parameters)
        arguments.update(name=name, secret_string=value, replica_regions=[])
        secret = cls()
        secret.physical_resource_id = create(**arguments)["ARN"]
        return secret

    def delete(self, *_):
        secretsmanager_backends[ACCOUNT][REGION].delete_secret(
            self.physical_resource_id, None, True
        )


def resolved(resources):
    return parsing.clean_json(resources._resource_json_map, resources)


def update(resources, template, parameters, create=parsing.ResourceMap.update):
    """moto follows no references in an update, and would replace the group and its instances."""
    # Also at creation: a node of a removed stack may have asked while the new one was empty.
    stack.clear()
    if "Group" not in resources._parsed_resources:
        return create(resources, template, parameters)
    before = resolved(resources)
    resources._template = template
    resources._resource_json_map = template["Resources"]
    resources.input_parameters = parameters
    resources.load_parameters()
    for name, source in template["Resources"].items():
        properties = parsing.clean_json(source, resources).get("Properties", {})
        if properties == before[name].get("Properties", {}):
            continue
        resource = resources[name]
        if isinstance(resource, Subnet):
            # The replacement is created while the old one exists.
            del resources._parsed_resources[name]
            assert resources[name].id != resource.id
            resource.ec2_backend.delete_subnet(resource.id)
        elif isinstance(resource, FakeAutoScalingGroup):
            assert "DesiredCapacity" not in properties
            # AWS would terminate the excess at once.
            assert int(properties["MaxSize"]) >= len(resource.instance_states)
            resource._set_azs_and_vpcs([], *properties["VPCZoneIdentifier"], update=True)
            resource.launch_template_version = str(properties["LaunchTemplate"]["Version"])
        elif not isinstance(resource, LambdaFunction):
            parsing.parse_and_update_resource(name, source, resources, ACCOUNT, REGION)


def launch_template(instance):
    """The version at an instance's first listing. moto always reports the default version."""
    version = instance.auto_scaling_group.launch_template_version
    return {"Version": vars(instance).setdefault("version", str(version))}


def deployed():
    """The stack's resources, with all references resolved."""
    [current] = cloudformation_backends[ACCOUNT][REGION].stacks.values()
    if current.stack_id not in stack:
        stack[current.stack_id] = resolved(current.resource_map)
    return stack[current.stack_id]


def needed_permissions(service, request):
    """Pairs of an action and a resource, as in AWS's Service Authorization Reference."""
    if service == "s3":
        arn = "arn:aws:s3:::" + request.path.strip("/")
        if "delete" in request.args:
            keys = ElementTree.fromstring(request.get_data()).findall(".//{*}Key")
            return [("s3:DeleteObject", f"{arn}/{key.text}") for key in keys]
        if "/" not in arn:
            return [("s3:ListBucket" if "list-type" in request.args else "s3:Other", arn)]
        actions = {"GET": "GetObject", "HEAD": "GetObject", "DELETE": "DeleteObject"}
        if "uploadId" in request.args:
            actions = {"GET": "ListMultipartUploadParts", "DELETE": "AbortMultipartUpload"}
        return [("s3:" + actions.get(request.method, "PutObject"), arn)]
    target = request.headers.get("X-Amz-Target", request.path)
    action = request.form.get("Action") or re.split("[./]", target)[-1]
    resource = request.form.get("TopicArn", "*")
    if service == "secretsmanager":
        resource = json.loads(request.get_data())["SecretId"]
    elif service == "autoscaling" and not action.startswith("Describe"):
        [group] = autoscaling_backends[ACCOUNT][REGION].autoscaling_groups.values()
        resource = group.arn
    return [(f"{service.replace('monitoring', 'cloudwatch')}:{action}", resource)]


def is_allowed(role, action, resource):
    def matches(text, patterns):
        return any(
            fnmatchcase(text, it) for it in ([patterns] if type(patterns) is str else patterns)
        )

    properties = deployed()[role]["Properties"]
    # AWS's policy for Session Manager allows nothing that a node asks for here.
    assert len([it for it in properties["ManagedPolicyArns"] if "AmazonSSM" not in it]) == 1
    return any(
        matches(action, statement["Action"]) and matches(resource, statement["Resource"])
        for policy in [*properties["Policies"], deployed()["BucketAccess"]["Properties"]]
        for statement in policy["PolicyDocument"]["Statement"]
    )


def serve(environ, respond):
    request = Request(environ)
    environ["wsgi.input"] = BytesIO(request.get_data())
    signer = re.search(r"=(\w+Role)/\d+/[\w-]+/(\w+)/", request.headers.get("Authorization", ""))
    # moto checks a precondition and writes in two steps, while S3 does so atomically.
    with lock:
        if request.path == "/_stack":
            return Response(json.dumps(deployed(), default=str))(environ, respond)
        for action, resource in needed_permissions(signer[2], request) if signer else []:
            if not is_allowed(signer[1], action, resource):
                print("DENIED", signer[1], action, resource, flush=True)
                return Response("<Error><Code>AccessDenied</Code></Error>", 403)(environ, respond)
        return moto(environ, respond)


stack = {}
lock = threading.Lock()
moto = DomainDispatcherApplication(create_backend_app)
parsing.ResourceMap.update = update
InstanceState.launch_template = property(launch_template)
RouteTable.delete = lambda table, *_: table.ec2_backend.route_tables.pop(table.id)
parsing.ResourceMap.parse_ssm_parameter = lambda *_: "ami-12c6146b"
logging.getLogger("werkzeug").setLevel(logging.ERROR)
server = make_server("127.0.0.1", int(sys.argv[1]), serve, threaded=True)
print("listening", flush=True)
server.serve_forever()
