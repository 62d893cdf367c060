AWSTemplateFormatVersion: "2010-09-09"
Description: A Tenure cluster on ECS Fargate, with its store in DynamoDB

Parameters:
  Repository:
    Type: String
    Default: tenure
    Description: The ECR repository that has the image, in this account and region
  ImageTag:
    Type: String
    Default: "0.4.0"
    Description: The tag of the image
  CpuArchitecture:
    Type: String
    Default: X86_64
    AllowedValues: [X86_64, ARM64]
    Description: The architecture that the image was built for
  VpcId:
    Type: AWS::EC2::VPC::Id
    Description: A VPC with DNS resolution and DNS host names enabled
  SubnetIds:
    Type: List<AWS::EC2::Subnet::Id>
    Description: Private subnets in at least two availability zones, with a NAT gateway or VPC endpoints
  ApiClientCidr:
    Type: String
    AllowedPattern: '^(\d{1,3}\.){3}\d{1,3}/\d{1,2}$'
    Description: The addresses that may connect to the API, such as 10.0.0.0/16
  PgUrlSecretArn:
    Type: String
    Default: ""
    AllowedPattern: "^(arn:[^:]+:secretsmanager:[^:]+:[0-9]+:secret:[^:]+)?$"
    Description: The complete ARN of a Secrets Manager secret whose value the nodes get as PG_URL (optional)
  Nodes:
    Type: Number
    Default: 3
    MinValue: 0
    MaxValue: 10
    Description: The number of tasks
  Cpu:
    Type: String
    Default: "1024"
    Description: The CPU units of each task
  Memory:
    Type: String
    Default: "2048"
    Description: The memory of each task, in MiB, including 256 MiB for a database outage

Conditions:
  HasPgUrl:
    Fn::Not: [{ "Fn::Equals": [{ Ref: PgUrlSecretArn }, ""] }]

Resources:
  Table:
    Type: AWS::DynamoDB::Table
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      BillingMode: PAY_PER_REQUEST
      DeletionProtectionEnabled: true
      AttributeDefinitions:
        - { AttributeName: p, AttributeType: "N" }
        - { AttributeName: "n", AttributeType: "N" }
      KeySchema:
        - { AttributeName: p, KeyType: HASH }
        - { AttributeName: "n", KeyType: RANGE }

  # The secret is retained with the table, because it is needed to decrypt the sealed secrets in the table.
  ClusterSecret:
    Type: AWS::SecretsManager::Secret
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      Description: { "Fn::Sub": "TENURE_SECRET of the stack ${AWS::StackName}" }
      GenerateSecretString: { PasswordLength: 64, ExcludePunctuation: true }

  # The log group is retained so that the logs still show why a stack failed to start.
  LogGroup:
    Type: AWS::Logs::LogGroup
    DeletionPolicy: Retain
    UpdateReplacePolicy: Retain
    Properties:
      RetentionInDays: 30

  # The permissions that ECS needs to start a task.
  ExecutionRole:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Principal: { Service: ecs-tasks.amazonaws.com }
            Action: sts:AssumeRole
            Condition: { StringEquals: { "aws:SourceAccount": { Ref: "AWS::AccountId" } } }
      Policies:
        - PolicyName: start-tasks
          PolicyDocument:
            Version: "2012-10-17"
            Statement:
              # This action cannot be limited to a resource.
              - Effect: Allow
                Action: ecr:GetAuthorizationToken
                Resource: "*"
              - Effect: Allow
                Action:
                  - ecr:BatchCheckLayerAvailability
                  - ecr:BatchGetImage
                  - ecr:GetDownloadUrlForLayer
                Resource:
                  Fn::Sub: arn:${AWS::Partition}:ecr:${AWS::Region}:${AWS::AccountId}:repository/${Repository}
              - Effect: Allow
                Action:
                  - logs:CreateLogStream
                  - logs:PutLogEvents
                Resource: { "Fn::GetAtt": [LogGroup, Arn] }
              - Effect: Allow
                Action: secretsmanager:GetSecretValue
                Resource:
                  - Ref: ClusterSecret
                  - Fn::If: [HasPgUrl, { Ref: PgUrlSecretArn }, { Ref: "AWS::NoValue" }]

  # The permissions of a node. These are the actions that `tenure schema store dynamodb` lists.
  TaskRole:
    Type: AWS::IAM::Role
    Properties:
      AssumeRolePolicyDocument:
        Version: "2012-10-17"
        Statement:
          - Effect: Allow
            Principal: { Service: ecs-tasks.amazonaws.com }
            Action: sts:AssumeRole
            Condition: { StringEquals: { "aws:SourceAccount": { Ref: "AWS::AccountId" } } }
      Policies:
        - PolicyName: store
          PolicyDocument:
            Version: "2012-10-17"
            Statement:
              - Effect: Allow
                Action:
                  - dynamodb:DescribeTable
                  - dynamodb:Query
                  - dynamodb:PutItem
                  - dynamodb:DeleteItem
                  - dynamodb:BatchWriteItem
                  - dynamodb:ConditionCheckItem
                Resource: { "Fn::GetAtt": [Table, Arn] }

  # Outbound connections are not restricted, because feeds can be anywhere.
  SecurityGroup:
    Type: AWS::EC2::SecurityGroup
    Properties:
      GroupDescription: Tenure nodes
      VpcId: { Ref: VpcId }
      SecurityGroupIngress:
        - { Description: API clients, IpProtocol: tcp, FromPort: 7070, ToPort: 7070, CidrIp: { Ref: ApiClientCidr } }

  PeerIngress:
    Type: AWS::EC2::SecurityGroupIngress
    Properties:
      Description: Other nodes
      GroupId: { "Fn::GetAtt": [SecurityGroup, GroupId] }
      SourceSecurityGroupId: { "Fn::GetAtt": [SecurityGroup, GroupId] }
      IpProtocol: tcp
      FromPort: 7070
      ToPort: 7071

  # A DNS name for API clients. Nodes do not use this name, because they find each other in the table.
  Namespace:
    Type: AWS::ServiceDiscovery::PrivateDnsNamespace
    Properties:
      Name: { "Fn::Sub": "${AWS::StackName}.internal" }
      Vpc: { Ref: VpcId }

  ApiName:
    Type: AWS::ServiceDiscovery::Service
    Properties:
      Name: api
      NamespaceId: { Ref: Namespace }
      DnsConfig:
        RoutingPolicy: MULTIVALUE
        DnsRecords: [{ Type: A, TTL: 10 }]
      HealthCheckCustomConfig: { FailureThreshold: 1 }

  Cluster:
    Type: AWS::ECS::Cluster

  TaskDefinition:
    Type: AWS::ECS::TaskDefinition
    Properties:
      Family: { Ref: "AWS::StackName" }
      RequiresCompatibilities: [FARGATE]
      RuntimePlatform: { OperatingSystemFamily: LINUX, CpuArchitecture: { Ref: CpuArchitecture } }
      NetworkMode: awsvpc
      Cpu: { Ref: Cpu }
      Memory: { Ref: Memory }
      ExecutionRoleArn: { "Fn::GetAtt": [ExecutionRole, Arn] }
      TaskRoleArn: { "Fn::GetAtt": [TaskRole, Arn] }
      # The volume holds up to 1 GiB of spool. It shares the task's 20 GiB of ephemeral storage with the image.
      Volumes: [{ Name: data }]
      ContainerDefinitions:
        - Name: tenure
          Image:
            Fn::Sub: ${AWS::AccountId}.dkr.ecr.${AWS::Region}.${AWS::URLSuffix}/${Repository}:${ImageTag}
          Essential: true
          User: "7070:7070"
          ReadonlyRootFilesystem: true
          LinuxParameters: { Capabilities: { Drop: [ALL] } }
          # The path must be the image's VOLUME. Otherwise the volume belongs to root, and the node cannot write to it.
          MountPoints: [{ SourceVolume: data, ContainerPath: /var/lib/tenure }]
          PortMappings: [{ ContainerPort: 7070 }, { ContainerPort: 7071 }]
          # A node takes its name, address and zone from the task metadata.
          Environment:
            - { Name: TENURE_STORE, Value: { "Fn::Sub": "dynamodb://${Table}?region=${AWS::Region}" } }
            - { Name: TENURE_API, Value: "0.0.0.0:7070" }
            - { Name: TENURE_PEER, Value: "0.0.0.0:7071" }
            - { Name: TENURE_LOG_FORMAT, Value: json }
          Secrets:
            - { Name: TENURE_SECRET, ValueFrom: { Ref: ClusterSecret } }
            - Fn::If: [HasPgUrl, { Name: PG_URL, ValueFrom: { Ref: PgUrlSecretArn } }, { Ref: "AWS::NoValue" }]
          # The check passes once the node has become ready, and keeps passing during an outage of the store or
          # of a sink. If you add a load balancer, use the equivalent path /readyz?once=true for its health check.
          HealthCheck:
            Command: [CMD, tenure, health, --ready]
            Interval: 10
            Timeout: 10
            Retries: 3
            StartPeriod: 120
          # A node hands its flows over and exits within 25 seconds of SIGTERM.
          StopTimeout: 30
          LogConfiguration:
            LogDriver: awslogs
            Options:
              awslogs-group: { Ref: LogGroup }
              awslogs-region: { Ref: "AWS::Region" }
              awslogs-stream-prefix: node
              # An outage of CloudWatch Logs must not block a node.
              mode: non-blocking

  Service:
    Type: AWS::ECS::Service
    DependsOn: PeerIngress
    Properties:
      Cluster: { Ref: Cluster }
      TaskDefinition: { Ref: TaskDefinition }
      LaunchType: FARGATE
      DesiredCount: { Ref: Nodes }
      # An old task is stopped only after a new one is healthy.
      DeploymentConfiguration:
        MinimumHealthyPercent: 100
        MaximumPercent: 200
        DeploymentCircuitBreaker: { Enable: true, Rollback: true }
      NetworkConfiguration:
        AwsvpcConfiguration:
          AssignPublicIp: DISABLED
          Subnets: { Ref: SubnetIds }
          SecurityGroups: [{ "Fn::GetAtt": [SecurityGroup, GroupId] }]
      ServiceRegistries: [{ RegistryArn: { "Fn::GetAtt": [ApiName, Arn] } }]

Outputs:
  ApiUrl:
    Description: The value for TENURE_SERVER, within the VPC
    Value: { "Fn::Sub": "https://${ApiName.Name}.${AWS::StackName}.internal:7070" }
  SecretArn:
    Description: The cluster's secret, which signs API tokens
    Value: { Ref: ClusterSecret }
  SecurityGroupId:
    Description: Allow this group in the security groups of your databases
    Value: { "Fn::GetAtt": [SecurityGroup, GroupId] }
  TaskRoleName:
    Description: Attach policies for DynamoDB catalogs or RDS IAM authentication to this role
    Value: { Ref: TaskRole }
  TableName:
    Description: The cluster's store
    Value: { Ref: Table }
  LogGroupName:
    Description: The nodes' logs
    Value: { Ref: LogGroup }
