AWSTemplateFormatVersion: "2010-09-09"
Description: A Tenure cluster on ECS Fargate, with its store in DynamoDB

Parameters:
  Repository:
    Type: String
    Default: tenure
    Description: The ECR repository that has the image, in this account and region
  ImageTag:
    Type: String
    Default: "0.6.0"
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
  SecretsArn:
    Type: String
    Default: ""
    AllowedPattern: "^(arn:[^:]+:secretsmanager:[^:]+:[0-9]+:secret:[^:]+)?$"
    Description: The complete ARN of a Secrets Manager secret that holds a JSON object of further secrets (optional)
  SecretNames:
    Type: String
    Default: ""
    AllowedPattern: '^([A-Za-z_]\w*(,[A-Za-z_]\w*){0,9})?$'
    ConstraintDescription: must be at most 10 names, separated by commas without spaces
    Description: The keys of that object that the nodes get as variables, such as FEED_KEY,SHOP_TOKEN (at most 10)
  CaBundleSecretArn:
    Type: String
    Default: ""
    AllowedPattern: "^(arn:[^:]+:secretsmanager:[^:]+:[0-9]+:secret:[^:]+)?$"
    Description: The complete ARN of a Secrets Manager secret with certificates for the variable CA_BUNDLE (optional)
  SecretsKmsKeyArn:
    Type: String
    Default: ""
    AllowedPattern: "^(arn:[^:]+:kms:[^:]+:[0-9]+:key/.+)?$"
    Description: Your own KMS key, if the secrets above are encrypted with one (optional)
  Settings:
    Type: String
    Default: ""
    Description: The contents of the nodes' tenure.toml, without secrets and at most 4096 bytes (optional)
  S3Bucket:
    Type: String
    Default: ""
    AllowedPattern: "^[a-z0-9.-]*$"
    Description: The name of an existing bucket that s3 sinks may write to (optional)
  S3Prefix:
    Type: String
    Default: ""
    AllowedPattern: "^([^/*?]+/)*$"
    ConstraintDescription: must be empty or end with a slash, such as feeds/
    Description: Limits the objects that the nodes may read and write to this prefix, such as feeds/ (optional)
  S3KmsKeyArn:
    Type: String
    Default: ""
    AllowedPattern: "^(arn:[^:]+:kms:[^:]+:[0-9]+:key/.+)?$"
    Description: Your own KMS key, if the bucket encrypts its objects with one (optional)
  CertificateArn:
    Type: String
    Default: ""
    AllowedPattern: "^(arn:[^:]+:acm:[^:]+:[0-9]+:certificate/.+)?$"
    Description: An ACM certificate in this region. If set, a public load balancer accepts webhooks (optional)
  PublicSubnetIds:
    Type: CommaDelimitedList
    Default: ""
    Description: For the load balancer, one public subnet in each availability zone of SubnetIds
  PublicApiCidr:
    Type: String
    Default: ""
    AllowedPattern: '^((\d{1,3}\.){3}\d{1,3}/\d{1,2})?$'
    Description: The addresses that may also reach the API through the load balancer (optional)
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
    Description: The memory of each task, in MiB, including 256 MiB for a database outage and 768 MiB for s3 sinks

Rules:
  SecretNamesNeedTheirSecret:
    RuleCondition: { "Fn::Not": [{ "Fn::Equals": [{ Ref: SecretNames }, ""] }] }
    Assertions:
      - Assert: { "Fn::Not": [{ "Fn::Equals": [{ Ref: SecretsArn }, ""] }] }
        AssertDescription: SecretNames needs SecretsArn
  LoadBalancerNeedsSubnets:
    RuleCondition: { "Fn::Not": [{ "Fn::Equals": [{ Ref: CertificateArn }, ""] }] }
    Assertions:
      - Assert: { "Fn::Not": [{ "Fn::Contains": [{ Ref: PublicSubnetIds }, ""] }] }
        AssertDescription: CertificateArn needs PublicSubnetIds
  PublicApiNeedsLoadBalancer:
    RuleCondition: { "Fn::Not": [{ "Fn::Equals": [{ Ref: PublicApiCidr }, ""] }] }
    Assertions:
      - Assert: { "Fn::Not": [{ "Fn::Equals": [{ Ref: CertificateArn }, ""] }] }
        AssertDescription: PublicApiCidr needs CertificateArn

Conditions:
  HasPgUrl:
    Fn::Not: [{ "Fn::Equals": [{ Ref: PgUrlSecretArn }, ""] }]
  HasSecrets:
    Fn::Not: [{ "Fn::Equals": [{ Ref: SecretsArn }, ""] }]
  HasCaBundle:
    Fn::Not: [{ "Fn::Equals": [{ Ref: CaBundleSecretArn }, ""] }]
  HasSecretsKey:
    Fn::Not: [{ "Fn::Equals": [{ Ref: SecretsKmsKeyArn }, ""] }]
  HasSettings:
    Fn::Not: [{ "Fn::Equals": [{ Ref: Settings }, ""] }]
  HasBucket:
    Fn::Not: [{ "Fn::Equals": [{ Ref: S3Bucket }, ""] }]
  HasBucketKey:
    Fn::Not: [{ "Fn::Equals": [{ Ref: S3KmsKeyArn }, ""] }]
  HasLoadBalancer:
    Fn::Not: [{ "Fn::Equals": [{ Ref: CertificateArn }, ""] }]
  HasPublicApi:
    Fn::And: [{ Condition: HasLoadBalancer }, { "Fn::Not": [{ "Fn::Equals": [{ Ref: PublicApiCidr }, ""] }] }]
  # CloudFormation cannot loop over a list, so each name in SecretNames has a fixed place. The commas pad the list.
  HasSecret0:
    Fn::Not:
      - Fn::Equals: ["", { "Fn::Select": [0, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }]
  HasSecret1:
    Fn::Not:
      - Fn::Equals: ["", { "Fn::Select": [1, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }]
  HasSecret2:
    Fn::Not:
      - Fn::Equals: ["", { "Fn::Select": [2, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }]
  HasSecret3:
    Fn::Not:
      - Fn::Equals: ["", { "Fn::Select": [3, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }]
  HasSecret4:
    Fn::Not:
      - Fn::Equals: ["", { "Fn::Select": [4, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }]
  HasSecret5:
    Fn::Not:
      - Fn::Equals: ["", { "Fn::Select": [5, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }]
  HasSecret6:
    Fn::Not:
      - Fn::Equals: ["", { "Fn::Select": [6, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }]
  HasSecret7:
    Fn::Not:
      - Fn::Equals: ["", { "Fn::Select": [7, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }]
  HasSecret8:
    Fn::Not:
      - Fn::Equals: ["", { "Fn::Select": [8, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }]
  HasSecret9:
    Fn::Not:
      - Fn::Equals: ["", { "Fn::Select": [9, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }]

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
                  - Fn::If: [HasSecrets, { Ref: SecretsArn }, { Ref: "AWS::NoValue" }]
                  - Fn::If: [HasCaBundle, { Ref: CaBundleSecretArn }, { Ref: "AWS::NoValue" }]
              - Fn::If:
                  - HasSecretsKey
                  - { Effect: Allow, Action: "kms:Decrypt", Resource: { Ref: SecretsKmsKeyArn } }
                  - Ref: AWS::NoValue

  # The permissions of a node. The store needs the actions that `tenure schema store dynamodb` lists.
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
        - Fn::If:
            - HasBucket
            - PolicyName: s3-sinks
              PolicyDocument:
                Version: "2012-10-17"
                Statement:
                  - Effect: Allow
                    Action: ["s3:GetObject", "s3:PutObject", "s3:AbortMultipartUpload"]
                    Resource: { "Fn::Sub": "arn:${AWS::Partition}:s3:::${S3Bucket}/${S3Prefix}*" }
                  # Without this permission on the entire bucket, S3 reports a missing object as "access denied".
                  - Effect: Allow
                    Action: s3:ListBucket
                    Resource: { "Fn::Sub": "arn:${AWS::Partition}:s3:::${S3Bucket}" }
                  - Fn::If:
                      - HasBucketKey
                      - Effect: Allow
                        Action: ["kms:GenerateDataKey", "kms:Decrypt"]
                        Resource: { Ref: S3KmsKeyArn }
                      - Ref: AWS::NoValue
            - Ref: AWS::NoValue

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

  LoadBalancerSecurityGroup:
    Type: AWS::EC2::SecurityGroup
    Condition: HasLoadBalancer
    Properties:
      GroupDescription: Tenure load balancer
      VpcId: { Ref: VpcId }
      SecurityGroupIngress:
        - { Description: Senders of webhooks, IpProtocol: tcp, FromPort: 443, ToPort: 443, CidrIp: 0.0.0.0/0 }

  DataIngress:
    Type: AWS::EC2::SecurityGroupIngress
    Condition: HasLoadBalancer
    Properties:
      Description: Webhooks from the load balancer
      GroupId: { "Fn::GetAtt": [SecurityGroup, GroupId] }
      SourceSecurityGroupId: { "Fn::GetAtt": [LoadBalancerSecurityGroup, GroupId] }
      IpProtocol: tcp
      FromPort: 7075
      ToPort: 7075

  HealthCheckIngress:
    Type: AWS::EC2::SecurityGroupIngress
    Condition: HasLoadBalancer
    Properties:
      Description: Health checks and API requests from the load balancer
      GroupId: { "Fn::GetAtt": [SecurityGroup, GroupId] }
      SourceSecurityGroupId: { "Fn::GetAtt": [LoadBalancerSecurityGroup, GroupId] }
      IpProtocol: tcp
      FromPort: 7070
      ToPort: 7070

  LoadBalancer:
    Type: AWS::ElasticLoadBalancingV2::LoadBalancer
    Condition: HasLoadBalancer
    # The linter does not know that a rule rejects the empty default of PublicSubnetIds.
    Metadata: { cfn-lint: { config: { ignore_checks: [W1030] } } }
    Properties:
      Type: application
      Scheme: internet-facing
      Subnets: { Ref: PublicSubnetIds }
      SecurityGroups: [{ "Fn::GetAtt": [LoadBalancerSecurityGroup, GroupId] }]

  # The data port serves only /data/FLOW, so no request to this group can reach the API.
  DataTargets:
    Type: AWS::ElasticLoadBalancingV2::TargetGroup
    Condition: HasLoadBalancer
    Properties:
      VpcId: { Ref: VpcId }
      TargetType: ip
      Protocol: HTTP
      Port: 7075
      # ECS replaces a task that fails this check, so the check must pass during an outage of the store.
      HealthCheckProtocol: HTTP
      HealthCheckPort: "7070"
      HealthCheckPath: /readyz?once=true
      HealthCheckIntervalSeconds: 10
      HealthyThresholdCount: 2
      UnhealthyThresholdCount: 3
      # A node responds within 25 seconds of receiving a body. The default would delay each deployment by 5 minutes.
      TargetGroupAttributes: [{ Key: deregistration_delay.timeout_seconds, Value: "30" }]

  ApiTargets:
    Type: AWS::ElasticLoadBalancingV2::TargetGroup
    Condition: HasPublicApi
    Properties:
      VpcId: { Ref: VpcId }
      TargetType: ip
      Protocol: HTTPS
      Port: 7070
      HealthCheckProtocol: HTTP
      HealthCheckPort: "7070"
      HealthCheckPath: /readyz?once=true
      HealthCheckIntervalSeconds: 10
      HealthyThresholdCount: 2
      UnhealthyThresholdCount: 3
      TargetGroupAttributes: [{ Key: deregistration_delay.timeout_seconds, Value: "30" }]

  Listener:
    Type: AWS::ElasticLoadBalancingV2::Listener
    Condition: HasLoadBalancer
    Properties:
      LoadBalancerArn: { Ref: LoadBalancer }
      Protocol: HTTPS
      Port: 443
      SslPolicy: ELBSecurityPolicy-TLS13-1-2-2021-06
      Certificates: [{ CertificateArn: { Ref: CertificateArn } }]
      DefaultActions: [{ Type: fixed-response, FixedResponseConfig: { StatusCode: "404" } }]

  DataRule:
    Type: AWS::ElasticLoadBalancingV2::ListenerRule
    Condition: HasLoadBalancer
    Properties:
      ListenerArn: { Ref: Listener }
      Priority: 1
      Conditions: [{ Field: path-pattern, PathPatternConfig: { Values: ["/data/*"] } }]
      Actions: [{ Type: forward, TargetGroupArn: { Ref: DataTargets } }]

  ApiRule:
    Type: AWS::ElasticLoadBalancingV2::ListenerRule
    Condition: HasPublicApi
    Properties:
      ListenerArn: { Ref: Listener }
      Priority: 2
      Conditions: [{ Field: source-ip, SourceIpConfig: { Values: [{ Ref: PublicApiCidr }] } }]
      Actions: [{ Type: forward, TargetGroupArn: { Ref: ApiTargets } }]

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
          PortMappings:
            - ContainerPort: 7070
            - ContainerPort: 7071
            - Fn::If: [HasLoadBalancer, { ContainerPort: 7075 }, { Ref: "AWS::NoValue" }]
          # A node takes its name, address and zone from the task metadata.
          Environment:
            - { Name: TENURE_STORE, Value: { "Fn::Sub": "dynamodb://${Table}?region=${AWS::Region}" } }
            - { Name: TENURE_API, Value: "0.0.0.0:7070" }
            - { Name: TENURE_PEER, Value: "0.0.0.0:7071" }
            - { Name: TENURE_LOG_FORMAT, Value: json }
            - { Name: TENURE_SHUTDOWN_TIMEOUT, Value: 110s }
            - Fn::If: [HasLoadBalancer, { Name: TENURE_DATA_LISTEN, Value: "0.0.0.0:7075" }, { Ref: "AWS::NoValue" }]
            - Fn::If: [HasSettings, { Name: TENURE_CONFIG, Value: "env:TENURE_SETTINGS" }, { Ref: "AWS::NoValue" }]
            - Fn::If: [HasSettings, { Name: TENURE_SETTINGS, Value: { Ref: Settings } }, { Ref: "AWS::NoValue" }]
          Secrets:
            - { Name: TENURE_SECRET, ValueFrom: { Ref: ClusterSecret } }
            - Fn::If: [HasPgUrl, { Name: PG_URL, ValueFrom: { Ref: PgUrlSecretArn } }, { Ref: "AWS::NoValue" }]
            - Fn::If: [HasCaBundle, { Name: CA_BUNDLE, ValueFrom: { Ref: CaBundleSecretArn } }, { Ref: "AWS::NoValue" }]
            - Fn::If:
                - HasSecret0
                - Name: { "Fn::Select": [0, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                  ValueFrom:
                    Fn::Sub:
                      - "${SecretsArn}:${Key}::"
                      - Key: { "Fn::Select": [0, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                - Ref: AWS::NoValue
            - Fn::If:
                - HasSecret1
                - Name: { "Fn::Select": [1, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                  ValueFrom:
                    Fn::Sub:
                      - "${SecretsArn}:${Key}::"
                      - Key: { "Fn::Select": [1, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                - Ref: AWS::NoValue
            - Fn::If:
                - HasSecret2
                - Name: { "Fn::Select": [2, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                  ValueFrom:
                    Fn::Sub:
                      - "${SecretsArn}:${Key}::"
                      - Key: { "Fn::Select": [2, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                - Ref: AWS::NoValue
            - Fn::If:
                - HasSecret3
                - Name: { "Fn::Select": [3, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                  ValueFrom:
                    Fn::Sub:
                      - "${SecretsArn}:${Key}::"
                      - Key: { "Fn::Select": [3, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                - Ref: AWS::NoValue
            - Fn::If:
                - HasSecret4
                - Name: { "Fn::Select": [4, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                  ValueFrom:
                    Fn::Sub:
                      - "${SecretsArn}:${Key}::"
                      - Key: { "Fn::Select": [4, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                - Ref: AWS::NoValue
            - Fn::If:
                - HasSecret5
                - Name: { "Fn::Select": [5, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                  ValueFrom:
                    Fn::Sub:
                      - "${SecretsArn}:${Key}::"
                      - Key: { "Fn::Select": [5, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                - Ref: AWS::NoValue
            - Fn::If:
                - HasSecret6
                - Name: { "Fn::Select": [6, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                  ValueFrom:
                    Fn::Sub:
                      - "${SecretsArn}:${Key}::"
                      - Key: { "Fn::Select": [6, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                - Ref: AWS::NoValue
            - Fn::If:
                - HasSecret7
                - Name: { "Fn::Select": [7, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                  ValueFrom:
                    Fn::Sub:
                      - "${SecretsArn}:${Key}::"
                      - Key: { "Fn::Select": [7, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                - Ref: AWS::NoValue
            - Fn::If:
                - HasSecret8
                - Name: { "Fn::Select": [8, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                  ValueFrom:
                    Fn::Sub:
                      - "${SecretsArn}:${Key}::"
                      - Key: { "Fn::Select": [8, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                - Ref: AWS::NoValue
            - Fn::If:
                - HasSecret9
                - Name: { "Fn::Select": [9, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                  ValueFrom:
                    Fn::Sub:
                      - "${SecretsArn}:${Key}::"
                      - Key: { "Fn::Select": [9, { "Fn::Split": [",", { "Fn::Sub": "${SecretNames},,,,,,,,," }] }] }
                - Ref: AWS::NoValue
          # The check passes once the node has become ready, and keeps passing during an outage of the store or
          # of a sink.
          HealthCheck:
            Command: [CMD, tenure, health, --ready]
            Interval: 10
            Timeout: 10
            Retries: 3
            StartPeriod: 120
          # This must exceed TENURE_SHUTDOWN_TIMEOUT, and is the highest value that Fargate allows.
          StopTimeout: 120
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
    # ECS rejects a target group that no listener rule uses yet. DependsOn cannot name a resource that has a condition,
    # but these references have the same effect.
    Metadata:
      CreatedAfter:
        - Fn::If: [HasLoadBalancer, [{ Ref: DataRule }, { Ref: DataIngress }, { Ref: HealthCheckIngress }], ""]
        - Fn::If: [HasPublicApi, { Ref: ApiRule }, ""]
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
      LoadBalancers:
        - Fn::If:
            - HasLoadBalancer
            - { TargetGroupArn: { Ref: DataTargets }, ContainerName: tenure, ContainerPort: 7075 }
            - Ref: AWS::NoValue
        - Fn::If:
            - HasPublicApi
            - { TargetGroupArn: { Ref: ApiTargets }, ContainerName: tenure, ContainerPort: 7070 }
            - Ref: AWS::NoValue
      HealthCheckGracePeriodSeconds: { "Fn::If": [HasLoadBalancer, 120, { Ref: "AWS::NoValue" }] }

Outputs:
  ApiUrl:
    Description: The value for TENURE_SERVER, within the VPC
    Value: { "Fn::Sub": "https://${ApiName.Name}.${AWS::StackName}.internal:7070" }
  LoadBalancerDnsName:
    Condition: HasLoadBalancer
    Description: Point the certificate's host name at this name
    Value: { "Fn::GetAtt": [LoadBalancer, DNSName] }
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
