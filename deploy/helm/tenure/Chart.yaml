apiVersion: v2
name: tenure
description: Keeps long-lived data feeds running on a cluster, each on exactly one node
type: application
version: 0.6.0
appVersion: "0.6.0"
kubeVersion: ">=1.26.0-0"
