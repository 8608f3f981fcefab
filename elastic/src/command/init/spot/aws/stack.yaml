Description: A spot fleet for one elastic job. Deploy it with up.sh.

Parameters:
  Launch: { Type: String, Description: The upload that nodes run. A new one restarts them. }
  Zone: { Type: String, AllowedValues: @@zones@@ }
  MaxNodeHours: { Type: Number, MinValue: 0, Description: Over all launches. 0 is no limit. }
  MaxStallMinutes: { Type: Number, MinValue: 1, Description: Running time without a new step. }
  Image:
    Type: AWS::SSM::Parameter::Value<AWS::EC2::Image::Id>
    Default: /aws/service/deeplearning/ami/x86_64/base-oss-nvidia-driver-gpu-ubuntu-24.04/latest/ami-id

Mappings:
  # A new zone's subnet is created before the old one is deleted, so their addresses must differ.
  Subnets: @@subnets@@

Resources:
  Network:
    Type: AWS::EC2::VPC
    Properties: { CidrBlock: 10.0.0.0/16, EnableDnsHostnames: true }
  # Nodes reach PyPI and the hub from public addresses, because a NAT gateway bills every byte.
  Subnet:
    Type: AWS::EC2::Subnet
    Properties:
      VpcId: !Ref Network
      AvailabilityZone: !Ref Zone
      CidrBlock: !FindInMap [Subnets, !Ref Zone, Cidr]
      MapPublicIpOnLaunch: true
  Gateway:
    Type: AWS::EC2::InternetGateway
  Attachment:
    Type: AWS::EC2::VPCGatewayAttachment
    Properties: { VpcId: !Ref Network, InternetGatewayId: !Ref Gateway }
  Routes:
    Type: AWS::EC2::RouteTable
    Properties: { VpcId: !Ref Network }
  InternetRoute:
    Type: AWS::EC2::Route
    DependsOn: Attachment
    Properties: { RouteTableId: !Ref Routes, DestinationCidrBlock: 0.0.0.0/0, GatewayId: !Ref Gateway }
  SubnetRoutes:
    Type: AWS::EC2::SubnetRouteTableAssociation
    # Nodes of the old zone need their route to the bucket while they save. It goes with their subnet.
    UpdateReplacePolicy: Retain
    DeletionPolicy: Delete
    Properties: { RouteTableId: !Ref Routes, SubnetId: !Ref Subnet }
  BucketEndpoint:
    Type: AWS::EC2::VPCEndpoint
    Properties:
      VpcId: !Ref Network
      VpcEndpointType: Gateway
      ServiceName: !Sub com.amazonaws.${AWS::Region}.s3
      RouteTableIds: [!Ref Routes]
  Members:
    Type: AWS::EC2::SecurityGroup
    Properties: { VpcId: !Ref Network, GroupDescription: Admits only its members }
  FromMembers:
    Type: AWS::EC2::SecurityGroupIngress
    Properties: { GroupId: !Ref Members, SourceSecurityGroupId: !Ref Members, IpProtocol: "-1" }

  Token:
    Type: AWS::SecretsManager::Secret
    Properties:
      GenerateSecretString: { PasswordLength: 40, ExcludePunctuation: true }
  Variables:
    Type: AWS::SecretsManager::Secret
    Properties: { Name: !Sub "${AWS::StackName}-env" }
  BucketAccess:
    Type: AWS::IAM::ManagedPolicy
    Properties:
      PolicyDocument:
        Version: "2012-10-17"
        Statement:
          # Without this, S3 answers 403 for a missing object.
          - { Effect: Allow, Action: "s3:ListBucket", Resource: @@listed@@ }
          - { Effect: Allow, Action: "s3:GetObject", Resource: @@read@@ }
          - Effect: Allow
            Action: ["s3:PutObject", "s3:DeleteObject", "s3:AbortMultipartUpload"]
            Resource: @@written@@
  NodeRole:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement: [{ Effect: Allow, Action: "sts:AssumeRole", Principal: { Service: ec2.amazonaws.com } }]
      # The second lets you open a shell on a node with Session Manager. AmazonSSMManagedInstanceCore
      # would also let nodes read the account's whole Parameter Store.
      ManagedPolicyArns: [!Ref BucketAccess, "arn:aws:iam::aws:policy/AmazonSSMManagedEC2InstanceDefaultPolicy"]
      Policies:
        - PolicyName: node
          PolicyDocument:
            Version: "2012-10-17"
            Statement:
              - { Effect: Allow, Action: "secretsmanager:GetSecretValue", Resource: [!Ref Token, !Ref Variables] }
              - { Effect: Allow, Action: "s3:PutObject", Resource: @@reports@@ }
  NodeProfile:
    Type: AWS::IAM::InstanceProfile
    Properties: { Roles: [!Ref NodeRole] }

  Node:
    Type: AWS::EC2::LaunchTemplate
    Properties:
      LaunchTemplateData:
        ImageId: !Ref Image
        InstanceType: "@@instance_type@@"
        InstanceMarketOptions: { MarketType: spot }
        IamInstanceProfile: { Arn: !GetAtt NodeProfile.Arn }
        SecurityGroupIds: [!Ref Members]
        MetadataOptions: { HttpEndpoint: enabled, HttpTokens: required }
        BlockDeviceMappings:
          - DeviceName: /dev/sda1
            Ebs: { VolumeSize: 500, VolumeType: gp3, Throughput: 500, DeleteOnTermination: true }
        UserData:
          Fn::Base64: !Sub |
            @@boot@@
  # Only the scaler sets the desired capacity, so that an update of the stack does not reset it.
  Group:
    Type: AWS::AutoScaling::AutoScalingGroup
    DependsOn: [InternetRoute, SubnetRoutes, BucketEndpoint, FromMembers]
    UpdatePolicy:
      AutoScalingScheduledAction: { IgnoreUnmodifiedGroupSizeProperties: true }
    Properties:
      AutoScalingGroupName: !Ref AWS::StackName
      MinSize: "0"
      # The scaler enforces MAX_NODES. Lowering MaxSize would terminate nodes before they have saved.
      MaxSize: "4000"
      VPCZoneIdentifier: [!Ref Subnet]
      LaunchTemplate: { LaunchTemplateId: !Ref Node, Version: !GetAtt Node.LatestVersionNumber }
      TerminationPolicies: [NewestInstance]

  Alerts:
    Type: AWS::SNS::Topic
    Properties: { Subscription: @@subscriptions@@ }
  Silence:
    Type: AWS::CloudWatch::Alarm
    Properties:
      AlarmDescription: The job wants nodes but takes no steps, or its scaler fails.
      Namespace: elastic
      MetricName: !Sub ${AWS::StackName}-silent-minutes
      Statistic: Minimum
      Period: 300
      EvaluationPeriods: 1
      ComparisonOperator: GreaterThanOrEqualToThreshold
      Threshold: 30
      TreatMissingData: breaching
      AlarmActions: [!Ref Alerts]

  ScalerLogs:
    Type: AWS::Logs::LogGroup
    Properties: { RetentionInDays: 14 }
  ScalerRole:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement: [{ Effect: Allow, Action: "sts:AssumeRole", Principal: { Service: lambda.amazonaws.com } }]
      ManagedPolicyArns: [!Ref BucketAccess]
      Policies:
        - PolicyName: scaler
          PolicyDocument:
            Version: "2012-10-17"
            Statement:
              - Effect: Allow
                Action:
                  - autoscaling:PutScheduledUpdateGroupAction
                  - autoscaling:ResumeProcesses
                  - autoscaling:SetDesiredCapacity
                  - autoscaling:SuspendProcesses
                  - autoscaling:TerminateInstanceInAutoScalingGroup
                Resource: !Sub arn:aws:autoscaling:${AWS::Region}:${AWS::AccountId}:autoScalingGroup:*:autoScalingGroupName/${Group}
              - { Effect: Allow, Action: ["autoscaling:DescribeAutoScalingGroups", "cloudwatch:PutMetricData"], Resource: "*" }
              - { Effect: Allow, Action: ["logs:CreateLogStream", "logs:PutLogEvents"], Resource: !GetAtt ScalerLogs.Arn }
              - { Effect: Allow, Action: "sns:Publish", Resource: !Ref Alerts }
              - { Effect: Allow, Action: "s3:PutObject", Resource: @@state@@ }
  EveryMinute:
    Type: AWS::Events::Rule
    Properties:
      ScheduleExpression: rate(1 minute)
      Targets: [{ Id: scaler, Arn: !GetAtt Scaler.Arn }]
  MayInvoke:
    Type: AWS::Lambda::Permission
    Properties:
      FunctionName: !Ref Scaler
      Action: lambda:InvokeFunction
      Principal: events.amazonaws.com
      SourceArn: !GetAtt EveryMinute.Arn
  # A retry would overlap the next minute's run.
  NoRetries:
    Type: AWS::Lambda::EventInvokeConfig
    Properties: { FunctionName: !Ref Scaler, Qualifier: $LATEST, MaximumRetryAttempts: 0, MaximumEventAgeInSeconds: 60 }
  Scaler:
    Type: AWS::Lambda::Function
    Properties:
      Runtime: python3.13
      Handler: index.handler
      Role: !GetAtt ScalerRole.Arn
      MemorySize: 1024
      Timeout: 58
      LoggingConfig: { LogGroup: !Ref ScalerLogs }
      Environment:
        Variables:
          CHECKPOINTS: @@checkpoints_yaml@@
          FLEET: @@fleet_yaml@@
          WHEEL: @@wheel_yaml@@
          MIN_NODES: "@@min_nodes@@"
          MAX_NODES: "@@max_nodes@@"
          IS_SCRIPT: "@@is_script@@"
          NODE_VERSION: !GetAtt Node.LatestVersionNumber
          MAX_NODE_HOURS: !Ref MaxNodeHours
          MAX_STALL_MINUTES: !Ref MaxStallMinutes
          LAUNCH: !Ref Launch
          ZONE: !Ref Zone
          GROUP: !Ref Group
          TOPIC: !Ref Alerts
          METRIC: !Sub ${AWS::StackName}-silent-minutes
      Code:
        ZipFile: |
          @@scaler@@
